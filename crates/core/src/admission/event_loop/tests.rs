use std::{
    future::pending,
    sync::{
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use tokio::{sync::oneshot, task::yield_now, time::timeout};

use super::*;
use crate::admission::ThreadTime;

const PATIENCE: Duration = Duration::from_secs(120);

/// Runs a test on the pool of a new loop of a node with one CPU.
fn with_loop<F: Future<Output = ()>>(test: impl FnOnce(EventLoop) -> F) {
    let pool = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let (event_loop, runtime) = pool.block_on(async { EventLoop::with_cpus(1) }).unwrap();
    pool.block_on(async { timeout(PATIENCE, test(event_loop)).await }).unwrap();
    runtime.shutdown_background();
    pool.shutdown_background();
}

/// Yields until this guest is on the loop.
async fn reach_loop() {
    while !is_on_loop() {
        yield_now().await;
    }
}

/// Runs a guest to its end, from the moment at which it is on the loop.
async fn as_guest(event_loop: &EventLoop, work: impl Future<Output = ()> + Send + 'static) {
    let (done, is_done) = oneshot::channel();
    let mut tasks = JoinSet::new();
    event_loop.host(&mut tasks, async {
        reach_loop().await;
        work.await;
        done.send(()).unwrap();
    });
    tasks.join_all().await;
    is_done.await.unwrap();
}

#[test]
fn a_quiet_guest_stays_on_the_loop() {
    with_loop(async |event_loop| {
        let work = async {
            for _ in 0..20 {
                tokio::spawn(yield_now()).await.unwrap();
                assert!(is_on_loop());
            }
        };
        as_guest(&event_loop, work).await;
    });
}

#[test]
fn only_a_guest_spawns_guests() {
    with_loop(async |event_loop| {
        let work = async {
            assert!(!tokio::spawn(async { is_on_loop() }).await.unwrap());
            let (place, found) = oneshot::channel();
            spawn(async move {
                let began_on_loop = is_on_loop();
                place.send((began_on_loop, on_pool(async { is_on_loop() }).await)).unwrap();
            });
            assert_eq!(found.await, Ok((true, false)));
        };
        as_guest(&event_loop, work).await;
    });
}

#[test]
fn the_loop_goes_on_beside_a_guest_that_blocks_and_the_guest_returns_later() {
    with_loop(async |event_loop| {
        let own = event_loop.own.clone();
        let work = async move {
            let (ran, has_run) = mpsc::channel();
            own.spawn(async move { ran.send(is_on_loop()) });
            assert_eq!(blocking(|| has_run.recv_timeout(PATIENCE)), Ok(true));
            yield_now().await;
            assert!(!is_on_loop());
            reach_loop().await;
        };
        as_guest(&event_loop, work).await;
    });
}

#[test]
fn guests_wait_for_a_lock_of_raft_on_the_pool() {
    with_loop(async |event_loop| {
        let (own, (left, has_left)) = (event_loop.own.clone(), mpsc::channel());
        let work = async move {
            let (begun, has_begun) = oneshot::channel();
            let raft = own.spawn(async move {
                blocking_guests(|| begun.send(()).map(|()| has_left.recv_timeout(PATIENCE)))
            });
            has_begun.await.unwrap();
            left.send(!is_on_loop()).unwrap();
            assert_eq!(raft.await.unwrap(), Ok(Ok(true)));
        };
        as_guest(&event_loop, work).await;
    });
}

#[test]
fn the_loop_goes_on_beside_a_guest_that_waits_for_a_long_lock() {
    with_loop(async |event_loop| {
        let (own, mutex) = (event_loop.own.clone(), Arc::new(LongMutex::<()>::default()));
        let work = async move {
            let (held, (ran, has_run)) = (mutex.lock(), mpsc::channel());
            let (shared, raft) = (Arc::clone(&mutex), own.clone());
            own.spawn(async move {
                raft.spawn(async move { ran.send(()) });
                drop(shared.lock());
            });
            assert_eq!(blocking(|| has_run.recv_timeout(PATIENCE)), Ok(()));
            drop(held);
        };
        as_guest(&event_loop, work).await;
    });
}

#[test]
fn a_crowd_of_busy_guests_delays_raft_by_one_iteration() {
    let spin = || {
        let end = ThreadTime::after(Duration::from_millis(1));
        while !end.is_over() {}
    };
    assert!((1..=12).contains(&served_in_an_iteration(spin)));
    assert!((1..=3).contains(&served_in_an_iteration(|| blocking(|| ()))));
}

/// How many of a crowd of guests do their work on the loop.
fn served_in_an_iteration(work: fn()) -> usize {
    const GUESTS: usize = 500;
    let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    with_loop(async |event_loop| {
        let counted = Arc::clone(&counts);
        let crowd = event_loop.own.spawn(async move {
            for _ in 0..GUESTS {
                let counts = Arc::clone(&counted);
                spawn(async move {
                    is_on_loop().then(work);
                    counts[usize::from(is_on_loop())].fetch_add(1, Relaxed);
                });
            }
        });
        crowd.await.unwrap();
        while counts.iter().map(|count| count.load(Relaxed)).sum::<usize>() < GUESTS {
            yield_now().await;
        }
    });
    counts[1].load(Relaxed)
}

#[test]
fn a_guest_on_the_pool_ends_with_its_home() {
    with_loop(async |event_loop| {
        let ((arrived, has_arrived), (kept, dropped)) = (oneshot::channel(), oneshot::channel());
        let mut tasks = JoinSet::new();
        let home = event_loop.host(&mut tasks, async move {
            let _kept: oneshot::Sender<()> = kept;
            on_pool(async { arrived.send(()).unwrap() }).await;
            pending().await
        });
        has_arrived.await.unwrap();
        home.abort();
        assert!(dropped.await.is_err());
    });
}

#[test]
fn a_batch_gathers_what_the_sockets_have() {
    with_loop(async |event_loop| {
        let test = event_loop.own.spawn(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (address, queued) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
            let client = TcpStream::connect(address).await.unwrap();
            let ((served, _), counted) = (listener.accept().await.unwrap(), Arc::clone(&queued));
            tokio::spawn(async move {
                served.readable().await.unwrap();
                counted.fetch_add(1, Relaxed);
            });
            client.writable().await.unwrap();
            gather_reads().await;
            client.try_write(b"x").unwrap();
            gather_reads().await;
            assert_eq!(queued.load(Relaxed), 1);
        });
        test.await.unwrap();
    });
}

#[test]
fn writes_gather_only_while_the_loop_has_other_work() {
    with_loop(async |event_loop| {
        let work = async {
            let looks = AtomicUsize::new(0);
            gather_writes(|| Some(looks.fetch_add(1, Relaxed) / 100)).await;
            assert_eq!(looks.load(Relaxed), 2, "one pass");
            // Requests that keep arriving end the wait too.
            gather_writes(|| Some(looks.fetch_add(1, Relaxed))).await;
        };
        as_guest(&event_loop, work).await;
    });
}
