//! Arithmetic on numbers that are stored as text. Decimals are added digit by digit, so the result
//! does not depend on a platform's floating point.

use std::iter::repeat_n;

/// The length of `i64::MIN`.
pub(super) const INTEGER_BYTES_MAX: u64 = 20;
/// Enough for the longest sum.
pub(super) const DECIMAL_BYTES_MAX: u64 = 512;
/// Bounds a decimal's exponent and its digits before the point. It covers the range of a double.
const MAGNITUDE_MAX: usize = 400;
/// The decimal places of a sum, as in Redis.
const PLACES: usize = 17;

/// Parses an integer as Redis does: no `+`, spaces, leading zeros or `-0`.
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => {
            std::str::from_utf8(text).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// Returns whether `text` is a valid operand of `add_decimal`, such as `-1.5`, `.5` or `2e3`.
pub fn is_decimal(text: &[u8]) -> bool {
    Decimal::parse(text).is_some()
}

#[derive(Debug, Default)]
pub(super) struct Decimal {
    is_negative: bool,
    /// Least significant first.
    digits: Vec<u8>,
    /// How many of the digits follow the point. At most their number.
    places: usize,
}

impl Decimal {
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        if text.len() as u64 > DECIMAL_BYTES_MAX {
            return None;
        }
        let text = std::str::from_utf8(text).ok()?;
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let exponent: isize = exponent.parse().ok()?;
        let unsigned = mantissa.strip_prefix(['+', '-']).unwrap_or(mantissa);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let written = whole.bytes().chain(fraction.bytes());
        if whole.len() + fraction.len() == 0
            || exponent.unsigned_abs() > MAGNITUDE_MAX
            || !written.clone().all(|digit| digit.is_ascii_digit())
        {
            return None;
        }
        let places = fraction.len() as isize - exponent;
        let zeros = repeat_n(0, places.min(0).unsigned_abs());
        let places = places.max(0).unsigned_abs();
        let written = written.rev().map(|digit| digit - b'0');
        let mut digits: Vec<u8> = zeros.chain(written).collect();
        digits.resize(digits.len().max(places), 0);
        let decimal = Self {
            is_negative: mantissa.starts_with('-'),
            digits,
            places,
        };
        decimal.is_in_range().then_some(decimal)
    }

    /// Returns the sum as text, rounded half to even and without trailing zeros. Returns `None` if
    /// it is out of range.
    pub(super) fn sum(mut self, mut other: Self) -> Option<String> {
        let places = self.places.max(other.places).max(PLACES);
        // One more digit takes the carry.
        let width = places + self.whole().len().max(other.whole().len()) + 1;
        self.align(places, width);
        other.align(places, width);
        if self.digits.iter().rev().lt(other.digits.iter().rev()) {
            std::mem::swap(&mut self, &mut other);
        }
        let subtracts = self.is_negative != other.is_negative;
        add_digits(&mut self.digits, &other.digits, subtracts);
        self.round();
        self.is_in_range().then(|| self.text())
    }

    /// Returns the digits before the point, without leading zeros.
    fn whole(&self) -> &[u8] {
        let whole = &self.digits[self.places..];
        let highest = whole.iter().rposition(|&digit| digit != 0);
        &whole[..highest.map_or(0, |highest| highest + 1)]
    }

    fn is_in_range(&self) -> bool {
        self.whole().len() <= MAGNITUDE_MAX
    }

    fn align(&mut self, places: usize, width: usize) {
        let mut digits = vec![0; places - self.places];
        digits.append(&mut self.digits);
        digits.resize(width, 0);
        (self.digits, self.places) = (digits, places);
    }

    fn round(&mut self) {
        let mut kept = self.digits.split_off(self.places - PLACES);
        if let Some((&highest, lower)) = self.digits.split_last() {
            let is_tie = highest == 5 && lower.iter().all(|&digit| digit == 0);
            let is_even = kept[0].is_multiple_of(2);
            if highest >= 5 && !(is_tie && is_even) {
                add_digits(&mut kept, &[1], false);
            }
        }
        (self.digits, self.places) = (kept, PLACES);
    }

    fn text(&self) -> String {
        let to_text = |digits: &[u8]| -> String {
            let digits = digits.iter().rev();
            digits.map(|digit| char::from(b'0' + digit)).collect()
        };
        let (whole, fraction) = (to_text(self.whole()), to_text(&self.digits[..self.places]));
        let sign = if self.is_negative { "-" } else { "" };
        match (whole.as_str(), fraction.trim_end_matches('0')) {
            ("", "") => "0".to_owned(),
            ("", fraction) => format!("{sign}0.{fraction}"),
            (whole, "") => format!("{sign}{whole}"),
            (whole, fraction) => format!("{sign}{whole}.{fraction}"),
        }
    }
}

/// Adds or subtracts `operand` in place. The result must fit in `digits` and not be negative.
fn add_digits(digits: &mut [u8], operand: &[u8], subtracts: bool) {
    let (sign, mut carry) = (if subtracts { -1 } else { 1 }, 0);
    for (place, digit) in digits.iter_mut().enumerate() {
        let operand = i16::from(operand.get(place).copied().unwrap_or(0));
        let sum: i16 = i16::from(*digit) + sign * operand + carry;
        *digit = sum.rem_euclid(10) as u8;
        carry = sum.div_euclid(10);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(one: &str, other: &str) -> Option<String> {
        let [one, other] = [one, other].map(|text| Decimal::parse(text.as_bytes()).unwrap());
        one.sum(other)
    }

    #[test]
    fn integers_have_one_spelling() {
        for number in [0, 7, -10, i64::MAX, i64::MIN] {
            assert_eq!(parse_integer(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "-", "-0", "+1", "01", " 1", "1 ", "1.0", "1e3"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_integer(b"9223372036854775808"), None);
    }

    #[test]
    fn decimal_syntax_is_bounded() {
        for text in ["0", "+1", "-.5", "5.", "007", "1E+3", "1e399", "1e-400"] {
            assert!(is_decimal(text.as_bytes()), "{text}");
        }
        let long = format!("0.{}", "1".repeat(600));
        let malformed = ["", ".", "-", "e3", "1e", "1e1.5", "--1", " 1", "1.2.3"];
        let unsupported = ["inf", "nan", "0x10", "1e400", "1e-401", &long];
        for text in malformed.into_iter().chain(unsupported) {
            assert!(!is_decimal(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn decimal_sums_are_exact_to_17_places() {
        for (one, other, expected) in [
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("0.1", "0.2", "0.3"),
            ("1", "-1.25", "-0.25"),
            ("-1.5", "1.5", "0"),
            ("0", "-1e-18", "0"),
            ("0", "15e-18", "0.00000000000000002"),
            ("0", "25e-18", "0.00000000000000002"),
            ("0", "251e-19", "0.00000000000000003"),
            ("99", "0.999999999999999999", "100"),
            ("1e20", "1", "100000000000000000001"),
        ] {
            assert_eq!(sum(one, other).as_deref(), Some(expected), "{one} {other}");
        }
        assert_eq!(sum("9e399", "1e399"), None);
        assert!(is_decimal(sum("-9e399", "1e-17").unwrap().as_bytes()));
    }

    #[test]
    fn decimal_sums_agree_with_integers() {
        for one in (-1_200..1_200).step_by(37) {
            for other in (-120..120).step_by(7) {
                let expected: i32 = one + other * 10;
                let sum = sum(&format!("{one}00e-2"), &format!("{other}e1"));
                assert_eq!(sum, Some(expected.to_string()));
            }
        }
    }
}
