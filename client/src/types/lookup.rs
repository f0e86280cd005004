//! A simplified read result, for callers that need only the value and its freshness.

use std::time::Duration;

use bytes::Bytes;

use crate::{Answer, Found, State};

/// The outcome of looking up a key. Returned by [`Found::lookup`] and by typed reads.
///
/// ```no_run
/// use holdfast_client::Lookup;
///
/// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// match client.get("greeting").await?.lookup() {
///     Lookup::Fresh(value) => println!("{value:?}"),
///     Lookup::Stale { value, age } => println!("{value:?}, stale, {age:?} old"),
///     Lookup::Negative => println!("the upstream has no such key"),
///     Lookup::Miss => println!("not cached"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup<T = Bytes> {
    /// The value is within its TTL.
    Fresh(T),
    /// The value is past its TTL or is a placeholder, and nothing newer is available.
    Stale {
        /// The stored value.
        value: T,
        /// The time since the value was fetched or set.
        age: Duration,
    },
    /// The upstream or a loader reported that the key does not exist.
    Negative,
    /// There is no value to serve.
    Miss,
}

impl<T> Lookup<T> {
    /// Returns the value, whether fresh or stale.
    ///
    /// ```
    /// use holdfast_client::Lookup;
    ///
    /// assert_eq!(Lookup::Fresh(7).value(), Some(&7));
    /// assert_eq!(Lookup::<u8>::Miss.value(), None);
    /// ```
    pub fn value(&self) -> Option<&T> {
        match self {
            Self::Fresh(value) | Self::Stale { value, .. } => Some(value),
            Self::Negative | Self::Miss => None,
        }
    }

    /// Like [`value`](Self::value), but returns the value by ownership.
    ///
    /// ```
    /// assert_eq!(holdfast_client::Lookup::Fresh("a").into_value(), Some("a"));
    /// ```
    pub fn into_value(self) -> Option<T> {
        match self {
            Self::Fresh(value) | Self::Stale { value, .. } => Some(value),
            Self::Negative | Self::Miss => None,
        }
    }

    /// Converts the value with a fallible function, keeping its state.
    ///
    /// ```
    /// use holdfast_client::Lookup;
    ///
    /// let text = Lookup::Fresh("7");
    /// assert_eq!(text.try_map(|text| text.parse::<u8>()), Ok(Lookup::Fresh(7)));
    /// ```
    pub fn try_map<U, E>(self, map: impl FnOnce(T) -> Result<U, E>) -> Result<Lookup<U>, E> {
        Ok(match self {
            Self::Fresh(value) => Lookup::Fresh(map(value)?),
            Self::Stale { value, age } => Lookup::Stale {
                value: map(value)?,
                age,
            },
            Self::Negative => Lookup::Negative,
            Self::Miss => Lookup::Miss,
        })
    }
}

impl Found {
    /// Returns only the value and its freshness.
    pub fn lookup(self) -> Lookup {
        self.answer.into()
    }
}

impl From<Answer> for Lookup {
    fn from(answer: Answer) -> Self {
        match (answer.value, answer.state) {
            (Some(value), State::Fresh) => Self::Fresh(value),
            (Some(value), _) => Self::Stale {
                value,
                age: answer.age,
            },
            (None, State::Negative) => Self::Negative,
            (None, _) => Self::Miss,
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::*;

    #[test]
    fn states_map_to_four_lookup_variants() {
        let lookup = |state: v1::State, value: Option<&'static str>| {
            Lookup::from(Answer::from(v1::Answer {
                state: state.into(),
                value: value.map(Bytes::from),
                age_ms: 5,
                ..Default::default()
            }))
        };
        let stale = Lookup::Stale {
            value: "v".into(),
            age: Duration::from_millis(5),
        };
        assert_eq!(
            lookup(v1::State::Fresh, Some("v")),
            Lookup::Fresh("v".into())
        );
        for state in [
            v1::State::Stale,
            v1::State::StaleOnError,
            v1::State::Placeholder,
        ] {
            assert_eq!(lookup(state, Some("v")), stale);
        }
        assert_eq!(lookup(v1::State::Placeholder, None), Lookup::Miss);
        assert_eq!(lookup(v1::State::Miss, None), Lookup::Miss);
        assert_eq!(lookup(v1::State::Negative, None), Lookup::Negative);
    }
}
