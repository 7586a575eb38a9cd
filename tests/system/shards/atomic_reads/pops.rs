//! A pop from several keys takes from the first key that has elements at the time of the pop.

use super::judge::{Client, pair};
use crate::harness::Installation;

/// The elements of both keys in each state. The first key with elements always has `right` ones.
const STATES: [[&str; 2]; 3] = [["", "right"], ["right", "wrong"], ["right", ""]];

/// The command that gives the key `#` the element `$`, and the pops from the `%` keys `@`.
const POPS: [(&str, [&str; 4]); 2] = [
    ("RPUSH # $", ["LMPOP % @ LEFT", "BLMPOP 0 % @ LEFT", "BLPOP @ 0", "BRPOP @ 0"]),
    ("ZADD # 1 $", ["ZMPOP % @ MIN", "BZMPOP 0 % @ MIN", "BZPOPMIN @ 0", "BZPOPMAX @ 0"]),
];

/// The transaction that leads to a state. It has spare elements for pops that are repeated.
fn switch(add: &str, state: [&str; 2]) -> String {
    let mut commands = "MULTI;".to_owned();
    for (key, word) in pair("queue").iter().zip(state) {
        commands += &format!("DEL {key};");
        for number in (0..8).filter(|_| !word.is_empty()) {
            commands += &add.replace('#', key).replace('$', &format!("{word}{number};"));
        }
    }
    commands + "EXEC"
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pop_from_several_keys_sees_one_state() {
    judge_pops(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pop_from_very_many_keys_sees_one_state() {
    judge_pops(1100).await;
}

/// Pops from a pair, after so many missing keys.
async fn judge_pops(missing: usize) {
    let missing = (0..missing).map(|number| format!("none{number}"));
    let keys: Vec<_> = missing.chain(pair("queue")).collect();
    let all = Installation::start(&[1, 1]).await;
    let mut wrong = Vec::new();
    for shard in 0..2 {
        let mut writer = Client::connect(all.node(shard)).await;
        let mut worker = Client::connect(all.node(shard)).await;
        for (add, pops) in POPS {
            writer.ask(&switch(add, STATES[2])).await;
            for name in pops {
                let pop = name.replace('%', &keys.len().to_string()).replace('@', &keys.join(" "));
                for state in STATES.repeat(3) {
                    let switch = switch(add, state);
                    let (_, reply) = tokio::join!(writer.ask(&switch), worker.ask(&pop));
                    if !reply[0].contains("right") {
                        wrong.push(format!("shard {shard}, {name}: {reply:?}"));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
