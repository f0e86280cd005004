//! Reads and writes typed values that are stored as JSON.

use std::marker::PhantomData;

use futures::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};

use crate::{Client, Error, Get, Lookup, Set};

const CONTENT_TYPE: &str = "application/json";

/// A request that reads one key and deserializes its JSON value. Created by [`Get::json`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct GetJson<T> {
    get: Get,
    value: PhantomData<fn() -> T>,
}

impl Get {
    /// Deserializes the value from JSON. The read fails with [`Error::Value`] if the value is not
    /// valid JSON for this type.
    ///
    /// ```no_run
    /// use holdfast_client::Lookup;
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Profile {
    ///     name: String,
    /// }
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let ada = Profile { name: "Ada".into() };
    /// client.set_json("user/1", &ada)?.tag("user").await?;
    ///
    /// if let Lookup::Fresh(profile) = client.get("user/1").json::<Profile>().await? {
    ///     println!("{}", profile.name);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn json<T: DeserializeOwned>(self) -> GetJson<T> {
        GetJson {
            get: self,
            value: PhantomData,
        }
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for GetJson<T> {
    type Output = Result<Lookup<T>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let found = self.get.await?.lookup();
            found.try_map(|value| {
                serde_json::from_slice(&value).map_err(|error| Error::value(&error, false))
            })
        })
    }
}

impl Client {
    /// Like [`set`](Self::set), but serializes the value as JSON and sets the content type. Fails
    /// if the value cannot be serialized, such as a map with non-string keys.
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// client.set_json("primes", &[2, 3, 5])?.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn set_json<T: Serialize + ?Sized>(
        &self,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<Set, Error> {
        let text = serde_json::to_vec(value).map_err(|error| Error::value(&error, true))?;
        Ok(self.set(key, text).content_type(CONTENT_TYPE))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use holdfast_proto::v1;

    use super::*;
    use crate::{
        Applied,
        test_support::{MockNode, client},
    };

    #[tokio::test]
    async fn a_value_of_another_type_is_an_error_and_no_miss() {
        let node = MockNode::start([]).await;
        let client = client(&[&node]);
        node.answer(v1::Answer {
            value: Some("[2,3,5]".into()),
            state: v1::State::Fresh.into(),
            ..Default::default()
        });
        let primes = client.get("primes").json::<Vec<u8>>().await.unwrap();
        assert_eq!(primes, Lookup::Fresh(vec![2, 3, 5]));
        let error = client.get("primes").json::<String>().await.unwrap_err();
        assert!(matches!(error, Error::Value { .. }), "{error:?}");
        assert!(!error.is_retryable());

        let no_json = BTreeMap::from([([1, 2], 3)]);
        let error = client.set_json("k", &no_json).unwrap_err();
        assert_eq!(error.applied(), Applied::No);
    }
}
