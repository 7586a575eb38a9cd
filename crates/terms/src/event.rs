//! An event in the history of a node. Nodes store it, too.

use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The last time that RFC 3339 can express, in milliseconds since 1970.
const LAST_MS: u64 = 253_402_300_799_999;

/// An event on a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The node's wall clock at the event, in milliseconds since 1970.
    pub time_ms: i64,
    /// The node's name.
    pub node: String,
    /// The node's incarnation, a UUID. A node that lost its data directory gets a new one.
    pub incarnation: String,
    /// The number of this start of the data directory, counted from 1.
    pub boot: u64,
    /// The event's number. Numbers rise on each node, with gaps, and are never reused.
    pub sequence: u64,
    /// The kind of event, for example `leadership_won`.
    pub kind: String,
    /// A description for people.
    pub message: String,
    /// The fields of that kind, for programs.
    #[serde(default)]
    pub details: Map<String, Value>,
}

impl Event {
    /// The time in UTC as RFC 3339 text, with milliseconds.
    pub fn time(&self) -> String {
        let since_1970 = u64::try_from(self.time_ms).unwrap_or(0).min(LAST_MS);
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(since_1970)).to_string()
    }

    /// The event as one line of JSON, with its time as a number and as text.
    pub fn to_json(&self) -> String {
        #[derive(Serialize)]
        struct Line<'a> {
            time: String,
            #[serde(flatten)]
            event: &'a Event,
        }
        // Serialisation fails only for maps with keys that are not strings, and this has none.
        serde_json::to_string(&Line { time: self.time(), event: self }).unwrap_or_default()
    }
}
