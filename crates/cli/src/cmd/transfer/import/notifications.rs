//! The source's setting `notify-keyspace-events`: switched on for the import, and restored.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;

use super::source::{Link, Reply, Source, Trouble};
use crate::{
    cmd::{Failure, Printer},
    net::HostPort,
};

const SETTING: &str = "notify-keyspace-events";
/// The event classes that the flag `A` stands for. The flag `E` selects the keyevent channels.
const ALL_CLASSES: &str = "g$lshzxetd";
/// How long restoring may take.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The primaries on which the import has changed the setting.
#[derive(Default)]
pub(super) struct Notifications(RefCell<BTreeMap<HostPort, Changed>>);

struct Changed {
    source: Source,
    /// The value to restore.
    before: String,
    /// The value that the import has set.
    now: String,
}

impl Notifications {
    /// Switches the notifications on, if they are off.
    pub(super) async fn enable(&self, link: &mut Link, printer: Printer) -> Result<(), Trouble> {
        let server = link.source.address.server.clone();
        let before = match current(link).await? {
            Ok(before) => before,
            Err(_) => {
                printer.note(&format!(
                    "the source {server} does not show its setting {SETTING}; if it is not AE, \
                     only the comparison at the end finds changes"
                ));
                return Ok(());
            }
        };
        if is_enough(&before) {
            return Ok(());
        }
        let now = format!("{before}AE");
        link.send(&[b"CONFIG", b"SET", SETTING.as_bytes(), now.as_bytes()]);
        if let Reply::Error(text) = link.reply().await? {
            return Err(Failure::Source(format!(
                "the source {server} does not let this user set {SETTING} to AE ({text}); set it \
                 there yourself, or copy without --follow: stop the writers first, then run \
                 larder import --replace --delete, which also deletes keys that only Larder has"
            ))
            .into());
        }
        // The source may change the order of the letters.
        let now = current(link).await?.unwrap_or(now);
        // A restart of the source resets the setting, so it may be set twice. Keep the value from
        // before the first time.
        let first = self.0.borrow_mut().remove(&server).map(|changed| changed.before);
        if first.is_none() {
            printer.note(&format!("set {SETTING} of {server} to AE until the import ends"));
        }
        let changed = Changed { source: link.source.clone(), before: first.unwrap_or(before), now };
        self.0.borrow_mut().insert(server, changed);
        Ok(())
    }

    /// Restores the setting on each primary.
    pub(super) async fn restore(&self, printer: Printer) {
        join_all(self.0.take().into_values().map(|changed| changed.restore(printer))).await;
    }
}

impl Changed {
    /// Restores the setting. If that fails, says which command does it.
    async fn restore(self, printer: Printer) {
        let Self { source, before, now } = self;
        let server = &source.address.server;
        // Returns false if another client has changed the setting.
        let restore = async {
            let mut link = source.connect().await?;
            if current(&mut link).await?.is_ok_and(|current| current != now) {
                return Ok::<_, Trouble>(false);
            }
            link.ask(&[b"CONFIG", b"SET", SETTING.as_bytes(), before.as_bytes()]).await?;
            Ok(true)
        };
        match timeout(RESTORE_TIMEOUT, restore).await {
            Ok(Ok(true)) => printer.note(&format!("restored {SETTING} of {server}")),
            Ok(Ok(false)) => printer.note(&format!(
                "left {SETTING} of {server} as it is, because another client has changed it"
            )),
            Ok(Err(_)) | Err(_) => printer.error(&Failure::Source(format!(
                "cannot restore {SETTING} of {server}; run there: redis-cli CONFIG SET \
                 {SETTING} '{before}'"
            ))),
        }
    }
}

/// The present setting, or the source's error.
async fn current(link: &mut Link) -> Result<Result<String, String>, Trouble> {
    link.send(&[b"CONFIG", b"GET", SETTING.as_bytes()]);
    match link.reply().await? {
        Reply::Error(text) => Ok(Err(text)),
        Reply::Array(2) => {
            let (_, value) = (link.reply().await?, link.reply().await?);
            match value {
                Reply::Text(value) => Ok(Ok(String::from_utf8_lossy(&value).into_owned())),
                _ => Err(link.unexpected("CONFIG")),
            }
        }
        Reply::Array(0) => Ok(Err("there is no such setting".into())),
        _ => Err(link.unexpected("CONFIG")),
    }
}

/// Whether the source reports every change of a key by the name of the event.
fn is_enough(setting: &str) -> bool {
    setting.contains('E')
        && (setting.contains('A') || ALL_CLASSES.chars().all(|kind| setting.contains(kind)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_report_everything_stay() {
        for enough in ["AE", "AKE", "g$lshzxetdE", "xE$lshzgetdKn"] {
            assert!(is_enough(enough), "{enough}");
        }
        for too_little in ["", "Ex", "AK", "g$lshzxeE"] {
            assert!(!is_enough(too_little), "{too_little}");
        }
    }
}
