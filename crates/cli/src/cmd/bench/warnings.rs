//! Says where the figures of a run would mislead someone who sizes a cluster by them.

use super::{Args, ProtocolArg};
use crate::bench::{Report, WorkloadKind};

/// Below this share of its CPUs, a node's time for each operation is mostly that of waking up.
const LIGHT_LOAD: f64 = 0.5;

/// The warnings for a report of a run with these flags.
pub(super) fn warnings(args: &Args, report: &Report) -> Vec<String> {
    let is_grpc = args.protocol() == ProtocolArg::Grpc;
    let nodes = report.servers.as_ref().map_or(&[][..], |servers| &servers.nodes);
    let is_cache = report.conditions.workload.kind == WorkloadKind::Cache;
    let all = [
        (
            is_grpc && !args.spread && nodes.len() > 1,
            "the load went straight to the leader, but Python and Go clients use any node, which \
             forwards their writes; add --spread",
        ),
        (
            is_grpc && is_cache && !args.exactly_once,
            "a miss took no fill lease, which costs get_or_load a second write; add --exactly-once",
        ),
        (
            !nodes.is_empty() && nodes.iter().all(|node| node.cpu_share() < LIGHT_LOAD),
            "no node was half busy, and the CPU time per op falls severalfold as the load rises; \
             do not extrapolate it, but search for the highest rate with --max-p99",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}
