//! The metrics with their types and labels, from a page of `/metrics`.

use std::{collections::BTreeSet, time::Duration};

use larder::{
    api::grpc::request_methods,
    observe::{Denial, KeyspaceSample, Metrics, MoveSample, ShardsSample},
};

pub fn lines() -> Vec<String> {
    let metrics = Metrics::new("any", request_methods());
    // These metrics appear with the first event.
    metrics.request(0, 0, Duration::ZERO);
    metrics.peer_refused("any");
    for denial in [Denial::NoToken, Denial::WrongToken, Denial::PlainText, Denial::NoRight] {
        metrics.denied(denial);
    }
    metrics.keyspaces.set(vec![KeyspaceSample { name: "any".into(), ..Default::default() }]);
    let moves = vec![MoveSample { keyspace: "any".into(), ..Default::default() }];
    metrics.shards.set(Some(ShardsSample { own: 0, up: vec![(0, true)], moves }));
    let mut lines = BTreeSet::new();
    for line in metrics.encode().lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            lines.insert(family.to_owned());
        }
        let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) else {
            continue;
        };
        let labels = labels.rsplit_once('}').unwrap().0;
        for label in labels.split(',').map(|label| label.replace("\"any\"", "...")) {
            lines.insert(format!("{name} {label}"));
        }
    }
    lines.into_iter().collect()
}
