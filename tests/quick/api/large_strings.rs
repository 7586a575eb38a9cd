//! Both protocols show a string of several pages as the plain bytes that it has.

use larder::{
    proto::v1::{self as pb, batch_operation::Operation, batch_result},
    state::PAGE_BYTES,
};
use larder_harness::Redis;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::node::Node;

fn letters(random: &mut StdRng, length: usize) -> String {
    (0..length).map(|_| random.random_range('a'..='z')).collect()
}

fn overwrite(model: &mut Vec<u8>, at: usize, part: &[u8]) -> String {
    model.resize(model.len().max(at + part.len()), 0);
    model[at..at + part.len()].copy_from_slice(part);
    model.len().to_string()
}

/// A random command on the key `k`, and its reply. Most offsets are near the end of a page.
fn command(random: &mut StdRng, model: &mut Vec<u8>) -> (String, String) {
    let mut near = || random.random_range(1..6) * PAGE_BYTES + random.random_range(0..8) - 6;
    let (at, other) = (near(), near());
    let (first, last) = (8 * at.min(other) + at % 7, 8 * at.max(other) + 7);
    let length = if random.random_bool(0.8) { 5 } else { 20_000 };
    let (text, before) = (letters(random, length), model.clone());
    let byte = |at: usize| before.get(at).copied().unwrap_or(0);
    let bit = |at: usize| byte(at / 8) >> (7 - at % 8) & 1;
    let field = |at: usize| (at..at + 60).fold(0, |all, at| all << 1 | u64::from(bit(at)));
    let bits = first..(last + 1).min(8 * before.len());
    let shown = |bytes: &[u8]| bytes.escape_ascii().to_string();
    match random.random_range(0..13) {
        0 => (format!("APPEND k {text}"), overwrite(model, before.len(), text.as_bytes())),
        1 => (format!("SETRANGE k {at} {text}"), overwrite(model, at, text.as_bytes())),
        2 => {
            overwrite(model, at, &[byte(at) | 0x80]);
            (format!("SETBIT k {} 1", 8 * at), bit(8 * at).to_string())
        }
        3 => {
            let old = u32::from_be_bytes(std::array::from_fn(|nth| byte(at + nth)));
            overwrite(model, at, &old.wrapping_add(0x0101_0101).to_be_bytes());
            let reply = format!("[{}]", old.wrapping_add(0x0101_0101));
            (format!("BITFIELD k INCRBY u32 {} {}", 8 * at, 0x0101_0101), reply)
        }
        4 => (format!("GETBIT k {first}"), bit(first).to_string()),
        5 => {
            let part: Vec<_> = (bits.start / 8..bits.end / 8).map(byte).collect();
            (format!("GETRANGE k {} {}", first / 8, last / 8), shown(&part))
        }
        6 => (format!("GETRANGE k -{at} -1"), shown(&before[before.len().saturating_sub(at)..])),
        7 => {
            let count = bits.filter(|at| bit(*at) == 1).count();
            (format!("BITCOUNT k {first} {last} BIT"), count.to_string())
        }
        8 => {
            let found = bits.into_iter().find(|at| bit(*at) == 1).map_or(-1, |at| at as i64);
            (format!("BITPOS k 1 {first} {last} BIT"), found.to_string())
        }
        9 => {
            let reply = format!("[{}, {}]", field(first), field(last));
            (format!("BITFIELD_RO k GET u60 {first} GET u60 {last}"), reply)
        }
        10 => {
            model.iter_mut().for_each(|byte| *byte = !*byte);
            ("BITOP NOT k k".into(), before.len().to_string())
        }
        11 => {
            let text = letters(random, at);
            *model = text.clone().into();
            (format!("GETSET k {text}"), shown(&before))
        }
        _ => ("GET k".into(), shown(&before)),
    }
}

#[tokio::test]
async fn redis_commands_agree_with_a_vector() {
    const SCRIPT: &str = "return redis.call(unpack(ARGV))";
    let server = Node::start().await;
    let mut redis = Redis::connect(&server.redis_address).await.unwrap();
    let (mut random, mut model) = (StdRng::seed_from_u64(1), b"first".to_vec());
    redis.ask(&["SET", "k", "first"]).await.unwrap();
    for nth in 0..400 {
        let (line, expected) = command(&mut random, &mut model);
        let words: Vec<_> = line.split(' ').collect();
        let (commands, expected) = match nth % 3 {
            0 => (vec![words], expected),
            1 => (vec![vec!["MULTI"], words, vec!["EXEC"]], format!("[{expected}]")),
            _ => (vec![[&["EVAL", SCRIPT, "0"], &words[..]].concat()], expected),
        };
        // The numbers of Lua are too short for the fields.
        if nth % 3 < 2 || !line.starts_with("BITFIELD_RO") {
            let reply = redis.pipeline(&commands).await.pop().unwrap().unwrap();
            assert!(reply == expected, "{nth}: {line:.60} gives {reply:.60}, not {expected:.60}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn grpc_responses_have_all_pages() {
    let server = Node::start().await;
    let (mut client, mut random) = (server.cache_client(), StdRng::seed_from_u64(1));
    let ranges = vec![pb::WatchRange { key: "k".into(), ..Default::default() }];
    let watch = pb::WatchRequest { ranges, ..Default::default() };
    let mut changes = client.watch(watch).await.unwrap().into_inner();
    changes.message().await.unwrap();
    for length in [PAGE_BYTES, PAGE_BYTES + 1, 2 * PAGE_BYTES, 300_000] {
        let value = bytes::Bytes::from(letters(&mut random, length));
        let set = pb::SetRequest { key: "k".into(), value: value.clone(), ..Default::default() };
        client.set(set.clone()).await.unwrap();
        let get = pb::GetRequest { key: "k".into(), ..Default::default() };
        let mut responses = vec![client.get(get.clone()).await.unwrap().into_inner()];
        let operations = vec![pb::BatchOperation { operation: Some(Operation::Get(get)) }; 2];
        let batch = pb::BatchRequest { operations: operations.clone(), ..Default::default() };
        let txn = pb::TxnRequest { then: operations, ..Default::default() };
        let mut results = client.batch(batch).await.unwrap().into_inner().results;
        results.extend(client.txn(txn).await.unwrap().into_inner().results);
        responses.extend(results.into_iter().map(|one| match one.result {
            Some(batch_result::Result::Get(get)) => get,
            _ => panic!("another result"),
        }));
        assert!(responses.iter().all(|get| get.value == value && get.hash.is_none()), "{length}");

        let mut scan = client.scan(pb::ScanRequest::default()).await.unwrap().into_inner();
        let scanned = scan.message().await.unwrap().unwrap().entries.remove(0);
        let watched = loop {
            if let Some(change) = changes.message().await.unwrap().unwrap().changes.pop() {
                break change.entry.unwrap();
            }
        };
        assert!([scanned, watched].iter().all(|one| one.value == value && one.hash.is_none()));
    }
}
