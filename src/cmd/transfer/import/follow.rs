//! Copies all keys, follows the changes of the source, and compares everything again at the end.
//!
//! Each database has connections of its own. Only one at a time reads values and writes them, so
//! several databases take no more memory than one, and none uses the free memory that another one
//! counts on.

use std::{cell::Cell, time::Duration};

use futures::future::try_join_all;
use rustix::process::Signal;
use tokio::{
    sync::{Mutex, MutexGuard, Notify},
    time::{Instant, sleep},
};

use super::{
    Job, changes::Changes, is_full, notifications::Notifications, primaries::KEEP_ALIVE,
    report::Report, source::Trouble, target::Target,
};
use crate::cmd::{
    Failure, Printer,
    output::count,
    progress::{Progress, Unit},
    signals::{Signals, ended_by},
};

/// Pause before the next connection to a source that is away.
const AGAIN: Duration = Duration::from_secs(1);

const FOLLOWING: &str = "Following the source: stop its writers, then press Ctrl-C (or send \
                         SIGINT) for the last comparison";

/// How far the import is.
#[derive(Default)]
struct Stage {
    /// The databases whose keys are not all copied. Without any, Ctrl-C begins the last comparison.
    copying: Cell<usize>,
    /// Whether the last comparison is wanted.
    is_ending: Cell<bool>,
    end: Notify,
    /// Held while a database copies keys. It has the keyspace of the last one.
    writer: Mutex<String>,
    notifications: Notifications,
}

impl Stage {
    /// Notes that a database has no more keys to copy, and says so.
    fn leave_copying(&self, printer: Printer, result: &str) {
        self.copying.set(self.copying.get() - 1);
        match self.copying.get() {
            0 => printer.note(&format!("{result}. {FOLLOWING}")),
            _ => printer.note(result),
        }
    }

    /// Waits until no other database copies keys.
    async fn lock_writer(&self, job: &Job<'_>, target: &mut Target) -> MutexGuard<'_, String> {
        let mut last = self.writer.lock().await;
        if *last != job.keyspace {
            last.clone_from(&job.keyspace);
            target.forget_room();
        }
        last
    }
}

/// Follows the source until Ctrl-C, and returns the result of the last comparison for each job. A
/// job whose keyspace is full ends alone.
pub(super) async fn follow(
    jobs: &[Job<'_>],
    printer: Printer,
) -> Result<Vec<Result<Report, Failure>>, Failure> {
    let mut signals = Signals::ending()?;
    let stage = Stage { copying: Cell::new(jobs.len()), ..Stage::default() };
    let result = {
        let mut work = Box::pin(try_join_all(jobs.iter().map(|job| until_full(job, &stage))));
        loop {
            tokio::select! {
                result = &mut work => break result,
                signal = signals.next() => {
                    let may_end = signal == Signal::INT && stage.copying.get() == 0;
                    if !may_end || stage.is_ending.replace(true) {
                        break Err(ended_by(signal.as_raw()));
                    }
                    stage.end.notify_waiters();
                }
            }
        }
    };
    stage.notifications.restore(printer).await;
    result
}

/// The inner error is that of a full keyspace.
async fn until_full(job: &Job<'_>, stage: &Stage) -> Result<Result<Report, Failure>, Failure> {
    let mut is_following = false;
    match keep_going(job, stage, &mut is_following).await {
        Err(full) if job.is_one_of_all && is_full(&full) => {
            job.printer.warn(&format!("{} {full}", job.heading()));
            if !is_following {
                stage.leave_copying(job.printer, &format!("{} is not followed", job.heading()));
            }
            Ok(Err(full))
        }
        ended => ended.map(Ok),
    }
}

/// Begins again after each broken connection to the source, until it is away for too long.
async fn keep_going(
    job: &Job<'_>,
    stage: &Stage,
    is_following: &mut bool,
) -> Result<Report, Failure> {
    let mut target = job.target();
    target.remember_keys().await?;
    let mut away_since = None;
    loop {
        let begun = Instant::now();
        let why = match once(job, stage, &mut target, is_following).await {
            Err(Trouble::Source(why)) => why,
            Err(Trouble::Final(failure)) => return Err(failure),
            Ok(report) => return Ok(report),
        };
        // A connection that held for a while was a good one.
        if *is_following || begun.elapsed() > job.patience {
            away_since = None;
        }
        stage.copying.set(stage.copying.get() + usize::from(*is_following));
        *is_following = false;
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
    target: &mut Target,
    is_following: &mut bool,
) -> Result<Report, Trouble> {
    let writer = stage.lock_writer(job, target).await;
    let (mut primaries, mut changes) = (job.source.connect().await?, Changes::default());
    for link in &mut primaries.links {
        stage.notifications.enable(link, job.printer).await?;
        changes.subscribe(&link.source, job.prefix).await?;
    }
    let mut transfer = job.transfer(primaries, target, None);
    transfer.everything(Some(&changes)).await?;
    transfer.progress = None;
    drop(writer);
    if job.printer.is_json() {
        let mut first = job.json(&transfer.report);
        first["following"] = true.into();
        job.printer.json(&first)?;
    }
    let (copied, same) = (count(transfer.report.copied, "key"), transfer.report.same);
    let heading = if job.is_one_of_all { job.heading() + " " } else { String::new() };
    *is_following = true;
    stage.leave_copying(job.printer, &format!("{heading}copied {copied} and found {same} equal"));
    let (mut progress, mut changed) = (Progress::new(job.printer, Unit::Keys, None, 0), 0);
    while !stage.is_ending.get() {
        tokio::select! {
            () = stage.end.notified() => {}
            () = changes.some() => {
                let _writer = stage.lock_writer(job, transfer.target).await;
                changed += transfer.apply(Some(&changes)).await? as u64;
                transfer.finish().await?;
                progress.set(changed, format!("{heading}changed in the source"));
            }
            () = sleep(KEEP_ALIVE) => {}
        }
        transfer.primaries.keep_alive().await?;
    }
    drop(progress);
    let _writer = stage.lock_writer(job, transfer.target).await;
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
