//! Decides whether a stopping pod leaves its cluster or returns.

use std::path::PathBuf;

use crate::{
    cluster::{member_name::ordinal_of, scale_file::ScaleFile},
    kubernetes::{ApiError, Desired, leaving},
};

/// The desired number of pods with its source, or the error of reading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DesiredPods {
    /// According to the Kubernetes API.
    Api(Result<Desired, ApiError>),
    /// According to the scale file.
    File(Result<u32, String>),
    /// No source is configured.
    Nothing,
}

impl DesiredPods {
    /// Whether the Kubernetes API has returned the number. The scale file may be outdated.
    pub(super) fn is_current(&self) -> bool {
        matches!(self, Self::Api(Ok(_)))
    }

    /// Whether the hook must check that the quorum survives without this pod. False only if the API
    /// reports that no rolling update runs: an operator has then chosen this pod, or a disruption
    /// budget protects the quorum. A rolling update ignores whether other pods are down.
    pub(super) fn may_be_needed(&self) -> bool {
        !matches!(self, Self::Api(Ok(Desired { updating: false, .. })))
    }

    /// Whether the API server was unreachable. A denied request does not count.
    pub(super) fn has_failed(&self) -> bool {
        matches!(self, Self::Api(Err(ApiError::Unreachable(_))))
    }
}

/// What a stopping pod does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Its member leaves the cluster.
    Leave,
    /// The pod restarts while the other pods keep running. It may have to wait until they have a
    /// quorum without it.
    Restart,
    /// The pod stays a member, and stops without waiting. Either all pods stop, or Kubernetes
    /// replaces pods only while all are available, as for a DaemonSet.
    Stop,
}

impl Decision {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Leave => "leave",
            Self::Restart | Self::Stop => "restart",
        }
    }
}

/// Reads the desired number of nodes from the scale file.
pub(super) fn from_file(path: Option<&PathBuf>) -> DesiredPods {
    let Some(path) = path else { return DesiredPods::Nothing };
    let replicas = ScaleFile::read(path).and_then(|file| file.replicas());
    DesiredPods::File(replicas.map_err(|error| error.to_string()))
}

/// Decides what the pod with this ordinal does, and gives the reason.
pub(super) fn decide(ordinal: &Result<u32, String>, known: &DesiredPods) -> (Decision, String) {
    let restart = |why: String| (Decision::Restart, why);
    let ordinal = match ordinal {
        Ok(ordinal) => *ordinal,
        Err(why) => return (Decision::Stop, why.clone()),
    };
    let desired = match known {
        DesiredPods::Api(Ok(desired)) => *desired,
        // `helm uninstall` deletes the Role before the pods read their StatefulSet.
        DesiredPods::Api(Err(error @ ApiError::Denied(_))) => {
            return (Decision::Stop, format!("the desired number of pods is unknown: {error}"));
        }
        DesiredPods::Api(Err(error)) => {
            return restart(format!("the desired number of pods is unknown: {error}"));
        }
        DesiredPods::File(Ok(replicas)) => Desired::replicas(*replicas),
        DesiredPods::File(Err(why)) => {
            return restart(format!("the desired number of nodes is unknown: {why}"));
        }
        DesiredPods::Nothing => {
            return restart("no source for the desired number of nodes is configured".into());
        }
    };
    if desired.all_stop() {
        let why = match desired {
            Desired { exists: false, .. } => "the StatefulSet is deleted",
            Desired { deleting: true, .. } => "the StatefulSet is being deleted",
            _ => "the StatefulSet is scaled to 0, which keeps the members",
        };
        return (Decision::Stop, why.into());
    }
    let Desired { start, replicas, .. } = desired;
    let from = if start == 0 { String::new() } else { format!(" from ordinal {start} on") };
    let leaves = leaving(ordinal, &desired);
    let why = format!("{replicas} replicas are desired{from}, and this is ordinal {ordinal}");
    (if leaves { Decision::Leave } else { Decision::Restart }, why)
}

/// The ordinal: the name if it is a number, or without a name, the number at the end of the
/// hostname.
pub(super) fn ordinal(name: Option<&str>, hostname: &str) -> Result<u32, String> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => ordinal_of(hostname).map_err(|error| error.to_string())?,
    };
    name.parse().map_err(|_| {
        format!("the name {name:?} is not an ordinal, so scaling does not affect this node")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scaling_down_makes_a_pod_leave() {
        let api = |desired| DesiredPods::Api(Ok(desired));
        let failing = |error| DesiredPods::Api(Err(error));
        let deleting = Desired { deleting: true, ..Desired::replicas(3) };
        let from = |start, replicas| api(Desired { start, ..Desired::replicas(replicas) });
        use Decision::{Leave, Restart, Stop};
        let table = [
            // restart
            (2, api(Desired::replicas(3)), Restart, "3 replicas are desired"),
            (4, api(Desired::replicas(5)), Restart, "ordinal 4"),
            // delete
            (2, api(Desired::ABSENT), Stop, "the StatefulSet is deleted"),
            (4, api(deleting), Stop, "being deleted"),
            // scale to 0
            (0, api(Desired::replicas(0)), Stop, "scaled to 0"),
            (4, api(Desired::replicas(0)), Stop, "scaled to 0"),
            // scale 5 -> 3, 5 -> 1
            (4, api(Desired::replicas(3)), Leave, "3 replicas are desired, and this is ordinal 4"),
            (3, api(Desired::replicas(3)), Leave, "ordinal 3"),
            (1, api(Desired::replicas(1)), Leave, "1 replicas are desired"),
            (0, api(Desired::replicas(1)), Restart, "1 replicas are desired"),
            // spec.ordinals.start
            (1, from(1, 1), Restart, "1 replicas are desired from ordinal 1 on"),
            (5, from(3, 3), Restart, "this is ordinal 5"),
            (6, from(3, 3), Leave, "this is ordinal 6"),
            (2, from(3, 3), Leave, "this is ordinal 2"),
            // no answer
            (4, failing(ApiError::Denied("forbidden".into())), Stop, "forbidden"),
            (4, failing(ApiError::Unreachable("no answer".into())), Restart, "no answer"),
            // without the API
            (4, DesiredPods::File(Ok(3)), Leave, "3 replicas are desired"),
            (2, DesiredPods::File(Ok(3)), Restart, "ordinal 2"),
            (4, DesiredPods::File(Ok(0)), Stop, "scaled to 0"),
            (4, DesiredPods::File(Err("the file is gone".into())), Restart, "the file is gone"),
            (4, DesiredPods::Nothing, Restart, "no source"),
        ];
        for (ordinal, known, decision, why) in table {
            let (decided, because) = decide(&Ok(ordinal), &known);
            assert_eq!(decided, decision, "{ordinal}, {known:?}: {because}");
            assert!(because.contains(why), "{ordinal}, {known:?}: {because}");
        }
    }

    #[test]
    fn a_node_without_an_ordinal_never_leaves() {
        let ordinals = [
            (ordinal(Some("4"), "larder-2"), Ok(4)),
            (ordinal(None, "larder-12"), Ok(12)),
            (ordinal(None, "larder-2.larder-headless.cache.svc"), Ok(2)),
        ];
        for (found, expected) in ordinals {
            assert_eq!(found, expected);
        }
        for without in
            [ordinal(Some("worker-7"), "larder-2"), ordinal(None, "worker"), ordinal(None, "")]
        {
            let why = without.clone().unwrap_err();
            for known in [DesiredPods::Api(Ok(Desired::replicas(1))), DesiredPods::File(Ok(1))] {
                assert_eq!(decide(&without, &known), (Decision::Stop, why.clone()));
            }
        }
    }
}
