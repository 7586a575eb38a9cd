//! `prestop`: the hook that Kubernetes runs before it stops a pod.
//!
//! A pod stops either for a restart (an upgrade, a drain, a deletion) or because the StatefulSet is
//! scaled down. Only then does its member leave the cluster; leaving at every stop would shrink the
//! quorum with each restart. The hook therefore compares the pod's ordinal with the desired
//! replicas. Without a clear answer it assumes a restart: the leader can remove a surplus member
//! later, but a missing one may cost the quorum.
//!
//! The node still serves while the hook runs. To leave, the node is removed from the cluster, and
//! the hook waits until that is committed. For a restart, the node serves until the others can do
//! without it (`quorum`). Then it transfers leadership and serves a little longer, until no new
//! client is sent to it.
//!
//! Kubernetes kills the pod after its grace period, so all of this ends earlier ([`Limits`]).
//!
//! Not here: stopping the node, which SIGTERM does afterwards (`server`).

mod container_log;
mod decision;
mod quorum;

use std::{path::PathBuf, time::Duration};

use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use self::{
    decision::{Decision, DesiredPods, decide, ordinal},
    quorum::Quorum,
};
use super::own;
use crate::{
    client::{Client, ClientError, Endpoint, Options, Role},
    cmd::{Failure, Global, Printer, duration, positive_duration},
    config::hostname,
    kubernetes::{Api, Kubernetes, ObjectName},
    observe::tracing::LogFormat,
};

/// Before a pod stops: leave the cluster if scaled down, else transfer leadership.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
For the preStop hook of a pod, which has the same environment variables as the node. A pod leaves
the cluster if its ordinal is at or above the desired replicas. These come from the StatefulSet
(--statefulset), else from --scale-file. In all other cases the pod is restarting: the
StatefulSet is deleted or scaled to 0, the Kubernetes API is unreachable, or the node has no
ordinal.

During a rolling update, the hook first waits until the other healthy voters form a majority
(quorum) without this pod.

Prints its decision and the reason. The exit code is always 0, because a failed hook would not keep
the pod from stopping.

Examples:
  larder prestop
  larder prestop --statefulset cache/larder --drain 10s")]
pub struct PrestopArgs {
    /// The StatefulSet that this pod belongs to. If not given, the Kubernetes API is not used.
    #[arg(long, env = "LARDER_STATEFULSET", value_name = "NAMESPACE/NAME")]
    pub statefulset: Option<ObjectName>,
    /// A TOML file with the desired number of nodes, used without the Kubernetes API.
    #[arg(long, env = "LARDER_SCALE_FILE", value_name = "FILE")]
    pub scale_file: Option<PathBuf>,
    /// This node's name [default: the ordinal at the end of the hostname].
    #[arg(long, env = "LARDER_NAME", value_name = "NAME")]
    pub name: Option<String>,
    /// The address on which this node listens for clients [default: 127.0.0.1:7400].
    #[arg(long, env = "LARDER_CLIENT_ADDR", value_name = "ADDRESS:PORT")]
    pub client_addr: Option<String>,
    /// The node's configuration file, for settings that are not given here.
    #[arg(long, env = "LARDER_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// How long to keep serving after the hook starts, until Services stop routing here.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = duration)]
    pub drain: Duration,
    /// The pod's terminationGracePeriodSeconds.
    #[arg(long, env = "LARDER_GRACE_PERIOD_SECONDS", value_name = "SECONDS", default_value = "60",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub grace_period_seconds: u32,
    /// Time limit for leaving, and for waiting while the others need this node, counted from the
    /// start [default: the grace period without its last sixth, or its last 10 s].
    #[arg(long, value_name = "TIME", value_parser = positive_duration)]
    pub leave_timeout: Option<Duration>,
}

/// How long the hook may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limits {
    /// For the whole hook, from its start.
    all: Duration,
    /// For asking the Kubernetes API how many pods are desired, with retries.
    question: Duration,
}

/// The part of the grace period that is reserved for the node, which ends its requests and syncs
/// its data. A grace period below a minute reserves a sixth.
const SHUTDOWN: Duration = Duration::from_secs(10);
/// The time that is reserved for leaving the cluster, after the Kubernetes API has replied.
const LEAVING: Duration = Duration::from_secs(10);
/// The upper bound of `Limits::question`, for a pod that cannot reach the API server.
const MAX_QUESTION: Duration = Duration::from_secs(40);

impl Limits {
    fn new(grace_period_seconds: u32, leave_timeout: Option<Duration>) -> Self {
        let grace = Duration::from_secs(grace_period_seconds.into());
        let all = leave_timeout.unwrap_or(grace - SHUTDOWN.min(grace / 6));
        Self { all, question: MAX_QUESTION.min(all.saturating_sub(LEAVING).max(all / 2)) }
    }
}

/// The longest wait for the other voters if the Kubernetes API does not tell how many pods are
/// desired. The other pods may all be stopping for good.
const MAX_WAIT_WITHOUT_API: Duration = Duration::from_secs(50);
/// How often a waiting pod looks at the other nodes.
const ROUND: Duration = Duration::from_secs(1);
/// How often it reads the desired number of pods again, and says that it waits.
const REMINDER: Duration = Duration::from_secs(15);

/// The hook of one pod.
struct Hook {
    printer: Printer,
    log_format: LogFormat,
    /// Asks only this pod's node.
    client: Client,
    endpoint: Endpoint,
    statefulset: Option<ObjectName>,
    scale_file: Option<PathBuf>,
    /// This pod's ordinal, or why it has none.
    ordinal: Result<u32, String>,
}

/// Runs `prestop`.
///
/// # Errors
/// If an argument is invalid.
pub(crate) async fn run(
    printer: Printer,
    mut global: Global,
    args: PrestopArgs,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let (settings, wrong) = own::settings(args.config.as_deref());
    if let Some(wrong) = wrong {
        printer.note(&format!("prestop: {wrong}"));
    }
    let limits = Limits::new(args.grace_period_seconds, args.leave_timeout);
    let listening = args.client_addr.or(settings.client_addr);
    let address = own::address("client-addr", listening.as_deref(), 7400)?;
    let endpoint: Endpoint = address.to_string().parse()?;
    global.keys_dir = global.keys_dir.or(settings.keys_dir);
    let options =
        Options { wait_for_ready: false, discover: false, ..crate::cmd::options(&global)? };
    let client = Client::new(vec![endpoint.clone()], options)?;
    let hook = Hook {
        printer,
        log_format: settings.log_format.parse().unwrap_or_default(),
        client,
        endpoint,
        // An invalid value in the file can be ignored: the node itself would not run with it.
        statefulset: args.statefulset.or(settings.statefulset.and_then(|name| name.parse().ok())),
        scale_file: args.scale_file.or(settings.scale_file),
        ordinal: ordinal(args.name.or(settings.name).as_deref(), &hostname()),
    };
    let (decision, why) = hook.decide(begun, limits).await;
    let done = match decision {
        Decision::Leave => {
            let left = (begun + limits.all).saturating_duration_since(Instant::now());
            leave(&hook.client.with_timeout(left.max(MIN_LEAVE))).await
        }
        Decision::Restart | Decision::Stop => transfer_leader(&hook.client, &hook.endpoint).await,
    };
    match &done {
        Ok(what) => hook.note(what),
        Err(why) => hook.warn(&format!("failed: {why}")),
    }
    sleep_until(begun + args.drain).await;
    if printer.is_json() {
        let (done, what) = match done {
            Ok(what) => (true, what),
            Err(what) => (false, what),
        };
        return printer.json(&json!({
            "decision": decision.as_str(), "because": why, "done": done, "what": what,
        }));
    }
    Ok(())
}

impl Hook {
    /// Decides what this pod does, and gives the reason. For a restart, returns only once the other
    /// voters have a quorum without this node, or the time limit has passed.
    async fn decide(&self, begun: Instant, limits: Limits) -> (Decision, String) {
        let mut known = self.known(limits.question).await;
        let end = begun
            + if known.is_current() { limits.all } else { limits.all.min(MAX_WAIT_WITHOUT_API) };
        let (mut decision, mut why) = self.decided(&known);
        let mut quorum = Quorum::new(&self.client, &self.endpoint);
        let mut reminded_at: Option<Instant> = None;
        while decision == Decision::Restart
            && known.may_be_needed()
            && let Some(missing) = quorum.needs_this_node().await
        {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                self.warn(&format!("stopping although the others need this node: {missing}"));
                break;
            }
            if reminded_at.is_none_or(|at| at.elapsed() >= REMINDER) {
                self.warn(&format!(
                    "waiting for at most {} s, because the others have no majority without this \
                     node: {missing}",
                    left.as_secs()
                ));
                if reminded_at.replace(Instant::now()).is_some() {
                    // From the second reminder on, decide again: the StatefulSet may have been
                    // scaled or deleted.
                    let present = self.known(Duration::ZERO).await;
                    if !present.has_failed() {
                        known = present;
                        (decision, why) = self.decided(&known);
                    }
                }
            }
            sleep(ROUND.min(left)).await;
        }
        (decision, why)
    }

    /// Makes the decision, and prints it with its reason.
    fn decided(&self, known: &DesiredPods) -> (Decision, String) {
        let (decision, why) = decide(&self.ordinal, known);
        self.note(&format!("{}: {why}", decision.as_str()));
        (decision, why)
    }

    /// Reads the desired number of pods. A failed request to the API server is repeated for as long
    /// as `patience`.
    async fn known(&self, patience: Duration) -> DesiredPods {
        match &self.statefulset {
            Some(name) => {
                DesiredPods::Api(Api::new(name.clone()).patient(patience).desired().await)
            }
            None => decision::from_file(self.scale_file.as_ref()),
        }
    }

    /// Prints a message.
    fn note(&self, message: &str) {
        self.printer.note(&format!("prestop: {message}"));
    }

    /// Prints a message that an operator may look for, also to the pod's log.
    fn warn(&self, message: &str) {
        self.note(message);
        container_log::warn(self.log_format, message);
    }
}

/// The least time for leaving, even if the decision took all of the time limit.
const MIN_LEAVE: Duration = Duration::from_secs(1);

/// Removes this node from the cluster.
async fn leave(client: &Client) -> Result<String, String> {
    match client.leave().await {
        Ok(_) => Ok("the node has left the cluster".into()),
        Err(ClientError::OutcomeUnknown(why)) => {
            Err(format!("it is unknown whether the node has left: {why}"))
        }
        Err(error) => Err(format!(
            "{error}; the leader removes the member once it has been unreachable for a while"
        )),
    }
}

/// Transfers leadership if this node leads.
async fn transfer_leader(client: &Client, endpoint: &Endpoint) -> Result<String, String> {
    match client.status(endpoint).await {
        Ok(status) if status.raft.role == Role::Leader => match client.transfer_leader("").await {
            Ok(leader) => Ok(format!("node {} leads now", leader.name)),
            Err(error) if error.is_invalid() => {
                Ok("this node leads, and no other node can take over".into())
            }
            Err(error) => Err(format!("this node leads, and the leader transfer failed: {error}")),
        },
        Ok(_) => Ok("this node does not lead, so no leader transfer is needed".into()),
        Err(error) => Err(format!("the node is unreachable: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_follow_from_the_grace_period() {
        let limits = |seconds, timeout| {
            let Limits { all, question } = Limits::new(seconds, timeout);
            (all.as_millis(), question.as_millis())
        };
        assert_eq!(limits(60, None), (50_000, 40_000));
        assert_eq!(limits(3600, None), (3_590_000, 40_000));
        assert_eq!(limits(12, None), (10_000, 5_000));
        assert_eq!(limits(1, None), (833, 416));
        assert_eq!(limits(60, Some(Duration::from_secs(4))), (4_000, 2_000));
    }
}
