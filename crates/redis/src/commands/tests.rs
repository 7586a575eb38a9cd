//! Tests of lower layers that need real commands: absolute times, and calls of scripts.

use std::sync::Arc;

use bytes::Bytes;

use super::table;
use crate::{
    error::Error,
    node::{messages::channels::Channels, script_cache::Script},
    planning::{command::Run, plan::Plan},
    protocol::reply::Reply,
    scripting::lua,
    service::{Access, CheckedTxn, Completed, RoleId},
    session::caller::Caller,
    state::{
        Command, Extent, Found, LogPosition, Machine, Operation, OptimisticTxn, Outcome, Query,
        Stamp, Ttl, TtlChange, TxnOperation, ValueType, Versioned,
    },
    time::UnixMillis,
    values::operations::Operations,
};

const DAY: i64 = 86_400_000;

/// What a command plans while the date is a day ahead.
fn planned(command: &str) -> Operations {
    let arguments: Vec<_> =
        command.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    let Run::Data(plan) = table::find(&arguments[0]).unwrap().run else { panic!() };
    let Ok(Plan::Operations(operations)) = plan(&arguments) else { panic!("{command}") };
    operations.by_date(DAY)
}

#[test]
fn absolute_times_are_converted_and_times_to_live_are_not() {
    for command in ["set k v exat 200000", "set k v pxat 200000000"] {
        let [TxnOperation::Write(Operation::Set { ttl, .. })] = &planned(command).list[..] else {
            panic!("{command}")
        };
        assert_eq!(*ttl, Ttl::At(UnixMillis(200_000_000 - DAY)), "{command}");
    }
    let touch = |command: &str| match &planned(command).list[..] {
        [TxnOperation::Write(Operation::Touch { change, .. })] => *change,
        _ => panic!("{command}"),
    };
    for command in ["expireat k 200000", "pexpireat k 200000000", "getex k exat 200000"] {
        let at = TtlChange::At(UnixMillis(200_000_000 - DAY));
        assert_eq!(touch(command), at, "{command}");
    }
    assert_eq!(touch("expire k 60"), TtlChange::Set(60_000));
}

#[test]
fn a_client_reads_the_date_back() {
    let found = Versioned {
        value: Bytes::from_static(b"v").into(),
        value_type: ValueType::String,
        version: 1,
        deadline: Some(UnixMillis(60_000)),
    };
    let got = |command| {
        let outcome = Ok(Outcome::Got(Some(found.clone())));
        let completed = Completed { outcome, ttl_clock: UnixMillis(20_000) };
        (planned(command).answer)(&mut std::iter::once(completed))
    };
    let integer = |reply| match reply {
        Ok(Reply::Integer(number)) => number,
        _ => panic!("no number"),
    };
    assert_eq!(integer(got("pexpiretime k")), 60_000 + DAY);
    assert_eq!(integer(got("expiretime k")), (60_000 + DAY) / 1000);
    assert_eq!(integer(got("pttl k")), 40_000);
}

#[test]
fn a_script_ends_at_a_key_without_a_right() {
    let mut machine = Machine::new();
    let open = vec![Command::new(Operation::Open)];
    machine.apply(LogPosition::default(), &Stamp::default(), open);
    let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else { panic!() };
    let (mut txn, mut denied) = (OptimisticTxn::new(*view), None);
    let check = |_: &Extent<'_>, _| Err(Error::PermissionDenied("not yours".into()));
    let mut txn = CheckedTxn::new(&mut txn, &check, &mut denied);
    let channels = Channels::new(Access::open(), Arc::default());
    let mut caller = Caller::on_leader(UnixMillis(0), &channels, RoleId::NODE, None);
    let text = Bytes::from_static(b"redis.pcall('get', 'secret') redis.call('info')");
    let script = Script { text, keys: vec![], arguments: vec![], only_reads: false };
    assert!(lua::run(&script, table::find, &mut txn, &mut caller).is_err());
    assert!(txn.failed().is_some() && !caller.needs_client);
}
