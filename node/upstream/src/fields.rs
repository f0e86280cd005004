//! Finds members of a JSON object without parsing their values.

use std::fmt;

use holdfast_proto::v1::FailureClass;
use serde::{
    Deserializer,
    de::{DeserializeSeed, IgnoredAny, MapAccess, Visitor},
};
use serde_json::value::RawValue;

/// Returns the raw values of the named fields of an object, with `None` for missing ones.
pub(super) fn fields<'j>(
    object: &'j str,
    names: &[String],
) -> Result<Vec<Option<&'j RawValue>>, FailureClass> {
    let mut json = serde_json::Deserializer::from_str(object);
    let values = Fields(names)
        .deserialize(&mut json)
        .map_err(|_| FailureClass::Malformed)?;
    json.end().map_err(|_| FailureClass::Malformed)?;
    Ok(values)
}

/// Finds the raw values of the named fields. The last duplicate wins, as in most parsers.
struct Fields<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for Fields<'_> {
    type Value = Vec<Option<&'de RawValue>>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = Vec<Option<&'de RawValue>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut values = vec![None; self.0.len()];
        while let Some(name) = map.next_key::<String>()? {
            match self.0.iter().position(|wanted| *wanted == name) {
                Some(index) => values[index] = Some(map.next_value::<&RawValue>()?),
                None => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(values)
    }
}
