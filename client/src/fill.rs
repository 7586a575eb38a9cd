//! Loading a missing key only once, however many clients ask for it.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{
    Client, ClientError, Compare, Condition, GetResult, Operation, SetOptions, Ttl, Txn,
    keyed::Keyed, retry::Kind, types::millis,
};
use crate::proto::v1 as pb;

/// Pause before another attempt.
const PAUSE: Duration = Duration::from_millis(20);

/// How to fill a missing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FillOptions {
    /// The time to live of a loaded value.
    pub ttl: Ttl,
    /// How long loading may take. Then the next client may load the value, and this client's value
    /// is refused. At most 1 hour.
    pub lease: Duration,
    /// Load the value again when its remaining time to live is shorter than this. One client does
    /// so, and the others get the present value.
    pub refresh: Duration,
}

impl Default for FillOptions {
    fn default() -> Self {
        Self { ttl: Ttl::Never, lease: Duration::from_secs(10), refresh: Duration::ZERO }
    }
}

/// The result of [`Client::get_or_claim`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filling {
    /// What the key has now.
    pub result: GetResult,
    /// Set if this client should load the value. Write it with [`Condition::IfFilling`].
    pub token: Option<u64>,
}

impl Client {
    /// Reads a key. If it is missing, `load` gets its value from elsewhere, such as a database, and
    /// the value is stored.
    ///
    /// Only one client at a time calls `load` for a key. The others wait for its value, up to the
    /// client's timeout. If the key is written or deleted meanwhile, the loaded value may be
    /// outdated: it is dropped, and the key is read again.
    ///
    /// ```no_run
    /// # use larder_client::{Client, ClientError, FillOptions};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let user = client
    ///     .get_or_load("user:7", FillOptions::default(), || async {
    ///         Ok::<_, ClientError>("from the database")
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::set`], and any error of `load`.
    pub async fn get_or_load<V, E, F>(
        &self,
        key: impl Into<Bytes>,
        options: FillOptions,
        load: impl Fn() -> F,
    ) -> Result<Bytes, E>
    where
        V: Into<Bytes>,
        E: From<ClientError>,
        F: Future<Output = Result<V, E>>,
    {
        let key = key.into();
        loop {
            let Filling { result, token } = self.get_or_claim(key.clone(), options).await?;
            let Some(token) = token else {
                return Ok(result.found.map(|found| found.value).unwrap_or_default());
            };
            let begun = Instant::now();
            let value = match load().await {
                Ok(value) => value.into(),
                Err(error) => {
                    self.give_up_filling(&key).await;
                    return Err(error);
                }
            };
            match self.fill(&key, &value, token, options, begun + options.lease).await {
                Ok(()) => return Ok(value),
                // Loading again would also take too long. The value is new, only not stored.
                Err(error) if error.is_not_held() && begun.elapsed() >= options.lease => {
                    return Ok(value);
                }
                Err(error) if error.is_not_held() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes a loaded value. If an answer is lost, tries again until the lease ends. The token
    /// counts only once.
    async fn fill(
        &self,
        key: &Bytes,
        value: &Bytes,
        token: u64,
        options: FillOptions,
        end: Instant,
    ) -> Result<(), ClientError> {
        let condition = Condition::IfFilling(token);
        let set = SetOptions { condition, ttl: options.ttl, ..SetOptions::default() };
        loop {
            match self.set_with(key.clone(), value.clone(), set).await {
                Err(error) if error.is_outcome_unknown() && Instant::now() + PAUSE < end => {
                    sleep(PAUSE).await;
                }
                done => return done.map(drop),
            }
        }
    }

    /// Lets the next client load the value at once, if the key is still missing.
    async fn give_up_filling(&self, key: &Bytes) {
        let missing = Txn::new().when(Compare::absent(key.clone()));
        // If this fails, the right to fill the key ends with its lease.
        let _ = self.txn(missing.then(Operation::delete(key.clone()))).await;
    }

    /// Reads a key. If it is missing, either gives this client the right to fill it, or waits until
    /// another client has done so. [`Client::get_or_load`] does the rest, too.
    ///
    /// # Errors
    /// As [`Client::get`]. Needs the right to write the key.
    pub async fn get_or_claim(
        &self,
        key: impl Into<Bytes>,
        options: FillOptions,
    ) -> Result<Filling, ClientError> {
        let fill = pb::Fill {
            lease_ms: millis("the lease", options.lease)?,
            refresh_ms: i64::try_from(options.refresh.as_millis()).unwrap_or(i64::MAX),
        };
        let request = pb::GetRequest {
            key: key.into(),
            keyspace: self.keyspace.to_string(),
            read: None,
            fill: Some(fill),
        };
        let (waiting, deadline) = (self.waiting(), Instant::now() + self.timeout);
        loop {
            // A lost answer may have had a token, which then ends with its lease.
            let kind = Kind::Write;
            match waiting.call_by(deadline, kind, request.leader(), request.clone()).await {
                Err(error) if error.is_outcome_unknown() && Instant::now() + PAUSE < deadline => {
                    sleep(PAUSE).await;
                }
                answer => {
                    let answer = answer?;
                    let token = (answer.fill_token != 0).then_some(answer.fill_token);
                    return Ok(Filling { result: answer.into(), token });
                }
            }
        }
    }
}
