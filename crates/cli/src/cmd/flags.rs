//! Flags that several commands share.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::Failure;
use crate::{
    client::{Client, Consistency},
    state::MAX_TTL_MS,
};

/// Selects the keyspace of a command.
#[derive(Debug, Clone, Args)]
pub struct InKeyspace {
    /// The keyspace; see larder keyspace list.
    #[arg(long, env = "LARDER_KEYSPACE", value_name = "NAME", default_value = "default")]
    pub keyspace: String,
}

impl InKeyspace {
    /// The client for that keyspace.
    pub(crate) fn of(&self, client: &Client) -> Client {
        client.keyspace(&self.keyspace)
    }
}

/// Names of the consistency levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ConsistencyName {
    /// Includes every write acknowledged before the read.
    Linearizable,
    /// Linearizable without a quorum round trip, as long as the nodes' clocks run at nearly the
    /// same speed.
    Lease,
    /// What the first reachable endpoint has applied; may be stale.
    Local,
}

/// Selects how fresh a read must be.
#[derive(Debug, Clone, Args)]
pub struct ReadFlags {
    /// The read consistency.
    #[arg(
        long,
        env = "LARDER_CONSISTENCY",
        value_enum,
        value_name = "LEVEL",
        default_value = "linearizable",
        hide_possible_values = false
    )]
    pub consistency: ConsistencyName,
    /// With local: wait until the node has applied this revision, up to the timeout.
    #[arg(long, env = "LARDER_MIN_REVISION", value_name = "REVISION")]
    pub min_revision: Option<u64>,
    /// With local: fail unless the node holds everything committed this long ago, for example 1s.
    #[arg(long, env = "LARDER_MAX_STALENESS", value_name = "TIME",
          value_parser = super::positive_duration)]
    pub max_staleness: Option<Duration>,
}

impl ReadFlags {
    /// The requested consistency. `local` is the short flag for [`ConsistencyName::Local`].
    ///
    /// # Errors
    /// [`Failure::Usage`] if the flags conflict.
    pub(crate) fn consistency(&self, local: bool) -> Result<Consistency, Failure> {
        match self.consistency {
            _ if local => {}
            ConsistencyName::Local => {}
            level if self.min_revision.is_none() && self.max_staleness.is_none() => {
                return Ok(match level {
                    ConsistencyName::Lease => Consistency::Lease,
                    _ => Consistency::Linearizable,
                });
            }
            _ => {
                return Err(Failure::Usage(
                    "--min-revision and --max-staleness require --consistency local; other reads \
                     are never stale"
                        .into(),
                ));
            }
        }
        Ok(Consistency::Local {
            min_revision: self.min_revision.unwrap_or(0),
            max_staleness: self.max_staleness,
        })
    }
}

/// Parses a TTL: 300ms, 5m, 1day 2h; 1 ms to 100 years.
pub(crate) fn ttl(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; write it as 300ms, 5m or 1day 2h"))?;
    match time.as_millis() {
        0 => Err("give 1ms or more".into()),
        ms if ms > u128::from(MAX_TTL_MS) => Err("give at most 100 years".into()),
        _ => Ok(time),
    }
}

/// Formats a time for people, to the millisecond.
pub(crate) fn shown_time(time: Duration) -> String {
    let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

/// Formats a key's expiry for people.
pub(crate) fn shown_ttl(ttl: Option<Duration>) -> String {
    ttl.map_or_else(|| "does not expire".into(), |ttl| format!("expires in {}", shown_time(ttl)))
}

/// A TTL in milliseconds, for JSON.
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_times_to_live() {
        assert_eq!(ttl("300ms"), Ok(Duration::from_millis(300)));
        assert_eq!(ttl("5m"), Ok(Duration::from_secs(300)));
        assert_eq!(ttl("1day 2h"), Ok(Duration::from_secs(26 * 3600)));
        for (text, part) in [
            ("0s", "1ms or more"),
            ("10us", "1ms or more"),
            ("200years", "100 years"),
            ("5", "300ms"),
        ] {
            assert!(ttl(text).unwrap_err().contains(part), "{text}: {:?}", ttl(text));
        }
    }

    #[test]
    fn other_reads_reject_the_flags_of_local_reads() {
        let flags = ReadFlags {
            consistency: ConsistencyName::Lease,
            min_revision: None,
            max_staleness: Some(Duration::from_secs(1)),
        };
        assert!(matches!(flags.consistency(false), Err(Failure::Usage(_))));
        let local = Consistency::Local { min_revision: 0, max_staleness: flags.max_staleness };
        assert_eq!(flags.consistency(true).unwrap(), local);
    }
}
