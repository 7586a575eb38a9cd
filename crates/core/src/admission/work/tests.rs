use std::{
    hint::black_box,
    net::{TcpListener, TcpStream},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use futures::future::join_all;

use super::{pool::THREADS_OF_ROLE, *};
use crate::{admission::ResponseBudget, context::RoleId};

const MIB: usize = 1024 * 1024;
const CTX: Ctx = Ctx::within(Duration::from_secs(30));

/// The largest permit has 6 MiB, as on a node with 512 MiB.
fn pool() -> Arc<WorkPool> {
    WorkPool::new(ResponseBudget::with_reserve(8 * MIB), 32 * MIB)
}

async fn long(pool: &Arc<WorkPool>, client: Option<Presence>, ctx: Ctx) -> WorkQuota {
    let mut work = WorkQuota::new(pool);
    work.wait(client, None, ctx).await.unwrap();
    work
}

/// Allocates without counting or reserving anything, and passes a checkpoint after each MiB.
fn allocate(mib: usize) -> Vec<Vec<u8>> {
    (0..mib).map_while(|_| quota::step(0).ok().map(|()| black_box(vec![0; MIB]))).collect()
}

fn endless() {
    while quota::check().is_ok() {}
}

#[tokio::test]
async fn short_work_ends_after_many_steps_or_much_time_or_much_memory() {
    let pool = pool();
    let ways: [fn(); 4] = [
        || drop(quota::step(SHORT_STEPS.get() + 1)),
        endless,
        || drop(quota::reserve(SHORT_BYTES.get() + 1)),
        || assert!(allocate(1000).len() <= 1 + SHORT_BYTES.get() / MIB),
    ];
    for way in ways {
        let mut work = WorkQuota::new(&pool);
        work.run(|| quota::step(SHORT_STEPS.get())).unwrap().unwrap();
        work.forget_attempt();
        assert!(work.run(way).is_err() && work.must_wait());
        work.wait(None, None, CTX).await.unwrap();
        assert_eq!(work.run(|| allocate(8).len()), Ok(8));
    }
}

#[tokio::test]
async fn a_request_restarts_as_long_work_unless_its_wait_fails() {
    let mut work = WorkQuota::new(&pool());
    let request = || allocate(8).len();
    assert_eq!(
        run_with_restarts!(work, work.run(request), Err::<(), _>(Error::Shutdown)),
        Err(Error::Shutdown)
    );
    let mut work = WorkQuota::new(&pool());
    let result = run_with_restarts!(work, work.run(request), work.wait(None, None, CTX).await);
    assert!(result == Ok(8) && work.is_long());
}

#[tokio::test]
async fn memory_is_limited_although_nothing_is_reserved() {
    let mut work = long(&pool(), None, CTX).await;
    let refused = work.run(|| assert!(allocate(1000).len() <= 33)).unwrap_err();
    assert!(refused.to_string().contains("more than 32 MiB") && !work.must_wait(), "{refused}");
}

#[tokio::test]
async fn a_vector_does_not_double_beyond_the_limit() {
    let mut work = long(&pool(), None, CTX).await;
    let (before, mut most) = (meter::allocated(), 0);
    let items = std::iter::repeat_with(|| {
        most = most.max(meter::allocated() - before);
        Ok::<_, Error>([0_u8; 3 * 1024])
    });
    let refused = work.run(|| drop(quota::collect(items))).unwrap_err();
    assert!(refused.to_string().contains("more than 32 MiB"), "{refused}");
    assert_eq!(most as usize / MIB, 24, "the next capacity has 48 MiB");
}

#[tokio::test]
async fn one_request_at_a_time_is_large_and_small_ones_pass_those_that_wait() {
    let pool = pool();
    let (mut first, mut second) = (long(&pool, None, CTX).await, long(&pool, None, CTX).await);
    let _kept = first.run(|| allocate(20)).unwrap();
    assert!(second.run(|| assert!(allocate(20).len() < 6)).is_err() && second.must_wait());
    let mut waits = Box::pin(second.wait(None, None, CTX));
    assert!(futures::poll!(waits.as_mut()).is_pending());
    assert!(WorkQuota::new(&pool).run(|| allocate(1)).is_ok());
    let permit = first.take_permit();
    assert!(futures::poll!(waits.as_mut()).is_pending(), "the reply is not sent");
    drop(permit);
    waits.await.unwrap();
    assert!(second.run(|| allocate(20)).is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_request_that_gets_no_memory_is_not_blamed() {
    let pool = pool();
    let mut first = long(&pool, None, CTX).await;
    first.run(|| quota::reserve(20 * MIB)).unwrap().unwrap();
    let mut second = WorkQuota::new(&pool);
    assert!(second.run(|| quota::reserve(20 * MIB)).is_err());
    assert_eq!(second.wait(None, None, CTX).await, Err(busy()));
}

#[tokio::test(start_paused = true)]
async fn a_caller_gets_memory_before_a_large_reply_is_sent() {
    let (near, far) = (pool(), pool());
    let mut caller = WorkQuota::new(&near);
    let ask = |offered| {
        let mut callee = WorkQuota::for_caller(&far, offered);
        drop(callee.run(|| quota::check_reply(|| 20 * MIB)));
        callee.caller_needs()
    };
    let offered = caller.offer();
    caller.expect_reply(ask(offered).unwrap(), offered).unwrap();
    assert_eq!((ask(caller.offer()), ask(0)), (None, None));
    let mut other = WorkQuota::new(&near);
    let offered = other.offer();
    assert!(other.expect_reply(ask(offered).unwrap(), offered).is_err() && other.must_wait());
    // The first caller holds the memory that this node would need to answer in the other direction.
    let mut callee = WorkQuota::for_caller(&near, 20 * MIB as u64);
    assert!(callee.run(|| quota::reserve(20 * MIB)).is_err());
    assert!(callee.wait(None, None, CTX).await.is_err() && callee.caller_needs().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_go_on_and_long_requests_take_turns() {
    let (pool, is_over) = (pool(), Arc::new(AtomicBool::new(false)));
    // Far more than there are CPUs. Each goes on until the last one has begun, which has another
    // role, because the first role has no more threads.
    let all = (0..=THREADS_OF_ROLE).map(|number| {
        let (pool, is_over) = (Arc::clone(&pool), Arc::clone(&is_over));
        let is_last = number == THREADS_OF_ROLE;
        let ctx = Ctx { role: if is_last { RoleId::STRANGER } else { RoleId::NODE }, ..CTX };
        tokio::spawn(async move {
            long(&pool, None, ctx).await.run(|| {
                is_over.fetch_or(is_last, Relaxed);
                while !is_over.load(Relaxed) && quota::check().is_ok() {}
            })
        })
    });
    assert!(join_all(all).await.into_iter().all(|done| matches!(done, Ok(Ok(())))));
}

#[tokio::test]
async fn a_request_ends_at_its_deadline_or_without_its_client() {
    let pool = pool();
    let late = long(&pool, None, Ctx::within(Duration::from_millis(500))).await.run(endless);
    assert_eq!(late, Err(too_long(Duration::from_millis(500))));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (socket, _) = listener.accept().unwrap();
    socket.set_nonblocking(true).unwrap();
    let presence = Presence::of(&socket).unwrap();
    assert!(!presence.has_gone());
    drop(client);
    let gone = long(&pool, Some(presence), CTX).await.run(endless);
    assert_eq!(gone, Err(Error::Unavailable("the client has gone".into())));
}

#[test]
fn a_sort_ends_with_the_quota() {
    let mut items: Vec<u32> = (0..100_000).map(|n: u32| n.wrapping_mul(0x9e37_79b9)).collect();
    let mut work = WorkQuota::default();
    assert!(work.run(|| quota::sort_by(&mut items, |_| 0, u32::cmp)).is_err());
    assert!(work.must_wait() && !items.is_sorted());
    quota::sort_by(&mut items, |_| 0, u32::cmp).unwrap();
    assert!(items.is_sorted());
}
