//! `import --follow`: copies all keys, applies the source's changes until Ctrl-C, and then compares
//! everything once more (the *last comparison*).
//!
//! Each database is a job with connections of its own. Only one job at a time reads values and
//! writes them. So several databases take no more memory in this process than one, and no job uses
//! the free memory in Larder that another one counts on.

use std::{cell::Cell, time::Duration};

use futures::future::try_join_all;
use rustix::process::Signal;
use tokio::{
    sync::{Mutex, MutexGuard, Notify},
    time::{Instant, sleep},
};

use super::{
    Job,
    changes::Changes,
    is_full,
    notifications::Notifications,
    primaries::KEEP_ALIVE,
    report::Report,
    source::{Link, Trouble},
    target::Target,
};
use crate::cmd::{
    Failure, Printer,
    output::count,
    progress::{Progress, Unit},
    signals::{Signals, ended_by},
};

/// The pause before reconnecting to the source.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// By default, Redis keeps this many bytes for a subscriber before it closes the connection.
const SUBSCRIBER_BYTES: usize = 32 * 1024 * 1024;

const FOLLOWING: &str = "Following the source: stop its writers, then press Ctrl-C (or send \
                         SIGINT) for the last comparison";

/// The state that all jobs share.
#[derive(Default)]
struct Stage {
    /// The number of jobs that are still copying all keys. Only at 0 does Ctrl-C begin the last
    /// comparison; otherwise it aborts the import.
    copying: Cell<usize>,
    /// Whether the last comparison is wanted.
    is_ending: Cell<bool>,
    /// Wakes the jobs when `is_ending` is set.
    end: Notify,
    /// Held while a job copies keys. Contains the keyspace of the job that held it last.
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

    /// Waits until no other job copies keys. If another job has written since, `target` must ask
    /// for its free memory again, because databases may share it.
    async fn lock_writer(&self, job: &Job<'_>, target: &mut Target) -> MutexGuard<'_, String> {
        let mut last = self.writer.lock().await;
        if *last != job.keyspace {
            last.clone_from(&job.keyspace);
            target.forget_room();
        }
        last
    }
}

/// Follows the source until Ctrl-C, and returns the result of the last comparison for each job.
/// With `--all`, a full keyspace ends only its own job.
pub(super) async fn follow(
    jobs: &[Job<'_>],
    printer: Printer,
) -> Result<Vec<Result<Report, Failure>>, Failure> {
    let mut signals = Signals::ending()?;
    let stage = Stage { copying: Cell::new(jobs.len()), ..Stage::default() };
    let result = {
        let mut work = Box::pin(try_join_all(jobs.iter().map(|job| run_job(job, &stage))));
        loop {
            tokio::select! {
                result = &mut work => break result,
                signal = signals.next() => {
                    // Another signal, an early Ctrl-C, or a second one aborts the import.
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
    if result.is_err() {
        printer.note(
            "the source may delete keys before the next run; add --delete to remove their copies, \
             and all other keys that only Larder has",
        );
    }
    result
}

/// Runs one job. The inner error is a full keyspace, which lets the other jobs go on. The outer
/// error ends the import.
async fn run_job(job: &Job<'_>, stage: &Stage) -> Result<Result<Report, Failure>, Failure> {
    let mut is_following = false;
    match run_with_retries(job, stage, &mut is_following).await {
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

/// Runs a job, and starts it again whenever the source fails, until the source has been failing for
/// `job.patience`. `is_following` says whether the job has copied all keys.
async fn run_with_retries(
    job: &Job<'_>,
    stage: &Stage,
    is_following: &mut bool,
) -> Result<Report, Failure> {
    let mut target = job.target();
    target.remember_keys().await?;
    let mut away_since = None;
    loop {
        let begun = Instant::now();
        let why = match run_attempt(job, stage, &mut target, is_following).await {
            Err(Trouble::Source(why)) => why,
            Err(Trouble::Final(failure)) => return Err(failure),
            Ok(report) => return Ok(report),
        };
        // After an attempt that copied all keys or lasted long, a new outage begins.
        if *is_following || begun.elapsed() > job.patience {
            away_since = None;
        }
        // Changes may be lost, so the job counts as copying again.
        stage.copying.set(stage.copying.get() + usize::from(*is_following));
        *is_following = false;
        if away_since.get_or_insert_with(Instant::now).elapsed() > job.patience {
            return Err(Trouble::Source(why).into());
        }
        job.printer.note(&format!("{why}; then all keys are compared again"));
        sleep(RETRY_PAUSE).await;
    }
}

/// Notifications that this process does not read count against the source's `maxmemory`.
async fn warn_if_nearly_full(link: &mut Link, printer: Printer) -> Result<(), Trouble> {
    link.check_condition().await?;
    if link.condition.free_bytes < SUBSCRIBER_BYTES && !link.source.guard.is_off {
        printer.warn(&format!(
            "the source {} has less than 32 MiB free, so it may evict keys or refuse writes if \
             this process is suspended; raise its maxmemory, or lower its \
             client-output-buffer-limit for pubsub",
            link.source.address.server
        ));
    }
    Ok(())
}

/// One attempt at a job: subscribes to changes, copies all keys, applies changes until Ctrl-C, and
/// makes the last comparison.
async fn run_attempt(
    job: &Job<'_>,
    stage: &Stage,
    target: &mut Target,
    is_following: &mut bool,
) -> Result<Report, Trouble> {
    let writer = stage.lock_writer(job, target).await;
    let (mut primaries, mut changes) = (job.source.connect().await?, Changes::default());
    for link in &mut primaries.links {
        stage.notifications.enable(link, job.printer).await?;
        warn_if_nearly_full(link, job.printer).await?;
        changes.subscribe(&link.source, job.prefix).await?;
    }
    let mut transfer = job.transfer(primaries, target, None);
    transfer.compare_all(Some(&changes)).await?;
    // Clears the progress line.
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
            () = changes.wait_for_any() => {
                let _writer = stage.lock_writer(job, transfer.target).await;
                changed += transfer.apply_changes(Some(&changes), usize::MAX).await? as u64;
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
    transfer.primaries.catch_up().await?;
    changes.caught_up().await;
    transfer.apply_changes(Some(&changes), usize::MAX).await?;
    transfer.finish().await?;
    transfer.compare_all(Some(&changes)).await?;
    transfer.primaries.catch_up().await?;
    changes.caught_up().await;
    transfer.apply_changes(Some(&changes), usize::MAX).await?;
    transfer.finish().await?;
    transfer.note_stale().await?;
    Ok(transfer.report)
}
