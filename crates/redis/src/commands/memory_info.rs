//! The memory of the node, for INFO and MEMORY STATS.

use std::sync::atomic::Ordering::Relaxed;

use super::info::Lines;
use crate::{
    memory,
    observe::{host_memory_bytes, resident_bytes},
    protocol::{
        arguments::{Arguments, check_arity},
        reply::Reply,
    },
    service::Status,
    session::client::Client,
};

/// The most counted bytes of the node's keys since its start.
fn peak_bytes(client: &Client, status: &Status) -> u64 {
    client.node.peak_bytes.fetch_max(status.bytes, Relaxed).max(status.bytes)
}

/// The resident memory over the part of it that is in use.
fn fragmentation() -> String {
    let usage = memory::usage();
    format!("{:.2}", usage.resident.max(1) as f64 / usage.used().max(1) as f64)
}

/// A size as Redis writes it.
fn human(bytes: u64) -> String {
    let units = ["K", "M", "G", "T", "P"].into_iter().zip(1..);
    match units.map(|(unit, power)| (unit, 1 << (10 * power))).take_while(|it| bytes >= it.1).last()
    {
        Some((unit, size)) => format!("{:.2}{unit}", bytes as f64 / size as f64),
        None => format!("{bytes}B"),
    }
}

/// The fields of INFO that describe the whole node.
pub(super) fn lines(client: &Client, status: &Status) -> Lines {
    let limit = memory::watermarks().map(|marks| marks.limit);
    let sizes = [
        ("used_memory", status.bytes),
        ("used_memory_dataset", status.bytes),
        ("used_memory_rss", resident_bytes().unwrap_or(status.bytes)),
        ("used_memory_peak", peak_bytes(client, status)),
        ("total_system_memory", limit.or_else(host_memory_bytes).unwrap_or(0)),
        ("maxmemory", status.cap_bytes),
    ];
    let both = |(name, bytes): (&str, u64)| {
        [(name.to_owned(), bytes.to_string()), (format!("{name}_human"), human(bytes))]
    };
    let fragmentation = ("mem_fragmentation_ratio".to_owned(), fragmentation());
    let share = 100.0 * status.bytes as f64 / peak_bytes(client, status).max(1) as f64;
    let of_peak = ("used_memory_peak_perc".to_owned(), format!("{share:.2}%"));
    sizes.into_iter().flat_map(both).chain([of_peak, fragmentation]).collect()
}

/// MEMORY STATS.
pub(super) fn stats(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    check_arity("memory|stats", 2, arguments)?;
    let (status, usage) = (client.node.cluster.status(), memory::usage());
    let numbers = [
        ("peak.allocated", peak_bytes(client, &status)),
        ("total.allocated", status.bytes),
        ("keys.count", status.keys),
        ("keys.bytes-per-key", status.bytes.checked_div(status.keys).unwrap_or(0)),
        ("dataset.bytes", status.bytes),
        ("allocator.allocated", usage.used()),
        ("allocator.resident", usage.resident),
        ("fragmentation.bytes", usage.resident - usage.used()),
    ];
    let numbers = numbers.map(|(name, number)| (Reply::bulk(name), Reply::Integer(number as i64)));
    let ratio = (Reply::bulk("fragmentation"), Reply::Double(fragmentation()));
    Ok(Reply::Map(numbers.into_iter().chain([ratio]).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_written_as_by_redis() {
        let sizes = [0, 1023, 1024, 1_572_864, 8 << 30].map(human);
        assert_eq!(sizes, ["0B", "1023B", "1.00K", "1.50M", "8.00G"]);
    }
}
