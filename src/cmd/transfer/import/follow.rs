//! Copies all keys, follows the changes of the source, and compares everything again at the end.

use std::{cell::Cell, time::Duration};

use rustix::process::Signal;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::{
    Job, changes::Changes, notifications::Notifications, primaries::KEEP_ALIVE, report::Report,
    source::Trouble, target::Target,
};
use crate::cmd::{
    Failure,
    output::count,
    progress::{Progress, Unit},
    signals::{Signals, ended_by},
};

/// Pause before the next connection to a source that is away.
const AGAIN: Duration = Duration::from_secs(1);

/// How far the import is.
#[derive(Default)]
struct Stage {
    /// Whether all keys are copied, so that Ctrl-C begins the last comparison.
    is_following: Cell<bool>,
    /// Whether the last comparison is wanted.
    is_ending: Cell<bool>,
    end: Notify,
}

/// Follows the source until Ctrl-C, and returns the result of the last comparison.
pub(super) async fn follow(job: &Job<'_>) -> Result<Report, Failure> {
    let mut signals = Signals::ending()?;
    let (stage, notifications) = (Stage::default(), Notifications::default());
    let result = {
        let mut work = Box::pin(keep_going(job, &stage, &notifications));
        loop {
            tokio::select! {
                result = &mut work => break result,
                signal = signals.next() => {
                    let may_end = signal == Signal::INT && stage.is_following.get();
                    if !may_end || stage.is_ending.replace(true) {
                        break Err(ended_by(signal.as_raw()));
                    }
                    stage.end.notify_one();
                }
            }
        }
    };
    notifications.restore(job.printer).await;
    result
}

/// Begins again after each broken connection to the source, until it is away for too long.
async fn keep_going(
    job: &Job<'_>,
    stage: &Stage,
    notifications: &Notifications,
) -> Result<Report, Failure> {
    let mut target = job.target();
    target.remember_keys().await?;
    let mut away_since = None;
    loop {
        let begun = Instant::now();
        let why = match once(job, stage, notifications, &mut target).await {
            Err(Trouble::Source(why)) => why,
            Err(Trouble::Final(failure)) => return Err(failure),
            Ok(report) => return Ok(report),
        };
        // A connection that held for a while was a good one.
        if stage.is_following.take() || begun.elapsed() > job.patience {
            away_since = None;
        }
        if away_since.get_or_insert_with(Instant::now).elapsed() > job.patience {
            return Err(Trouble::Source(why).into());
        }
        job.printer.note(&format!("{why}; then all keys are compared again"));
        sleep(AGAIN).await;
    }
}

/// Copies, follows and compares, on one connection to each primary.
async fn once(
    job: &Job<'_>,
    stage: &Stage,
    notifications: &Notifications,
    target: &mut Target,
) -> Result<Report, Trouble> {
    let (mut primaries, mut changes) = (job.source.connect().await?, Changes::default());
    for link in &mut primaries.links {
        notifications.enable(link, job.printer).await?;
        changes.subscribe(&link.source, job.prefix).await?;
    }
    let mut transfer = job.transfer(primaries, target);
    transfer.everything(Some(&changes)).await?;
    transfer.progress = None;
    stage.is_following.set(true);
    if job.printer.is_json() {
        let mut first = transfer.report.json();
        first["following"] = true.into();
        job.printer.json(&first)?;
    }
    job.printer.note(&format!(
        "copied {} and found {} equal. Following the source: stop its writers, then press Ctrl-C \
         (or send SIGINT) for the last comparison",
        count(transfer.report.copied, "key"),
        transfer.report.same
    ));
    let (mut progress, mut changed) = (Progress::new(job.printer, Unit::Keys, None, 0), 0);
    while !stage.is_ending.get() {
        tokio::select! {
            () = stage.end.notified() => {}
            () = changes.some() => {
                changed += transfer.apply(Some(&changes)).await? as u64;
                transfer.finish().await?;
                progress.set(changed, "changed in the source");
            }
            () = sleep(KEEP_ALIVE) => {}
        }
        transfer.primaries.keep_alive().await?;
    }
    drop(progress);
    // What was written before the writers stopped may still be on its way.
    changes.caught_up().await;
    transfer.apply(Some(&changes)).await?;
    transfer.finish().await?;
    transfer.everything(Some(&changes)).await?;
    changes.caught_up().await;
    transfer.apply(Some(&changes)).await?;
    transfer.finish().await?;
    Ok(transfer.report)
}
