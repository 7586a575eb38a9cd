//! Calls another shard: chooses one of its nodes, retries on others, and limits the memory of the
//! answers.
//!
//! The leader comes first, because that saves a hop. Any other node will do. The configured
//! addresses come last: they lead to a shard that was bootstrapped again, whose members nobody
//! knows.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::{
    Router,
    link::{Failed, Link, Repeat, lost_write},
    lost_replies::{Recovered, WriteNumbers},
    nearest::is_local_read,
    outages::needs_quorum,
    wire::decode,
};
use crate::{
    admission::ResponseBudget,
    context::WriteDeadline,
    error::{Error, Result},
    net::{Connector, DialTls, Resolver},
    observe::step,
    proto::link::{Call, ChangesAnswer, Member, Words, call::Request},
    retries::may_retry,
    service::Ctx,
};

/// For this long after a node has failed, other nodes are preferred.
const AVOID_AFTER_FAILURE: Duration = Duration::from_secs(3);
/// The pause before a node is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How often an address that leads to a wrong node is resolved again.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);

/// The links to the nodes of all other shards.
pub(crate) struct Links {
    /// For each shard, in the order of preference.
    by_shard: RwLock<BTreeMap<u32, Vec<Arc<Link>>>>,
    resolver: Arc<dyn Resolver>,
    tls: Option<DialTls>,
    /// Counts the large answers that are in use.
    replies: ResponseBudget,
    numbers: WriteNumbers,
}

impl Links {
    pub(super) fn new(
        resolver: Arc<dyn Resolver>,
        tls: Option<DialTls>,
        replies: ResponseBudget,
    ) -> Self {
        Self {
            by_shard: RwLock::default(),
            resolver,
            tls,
            replies,
            numbers: WriteNumbers::default(),
        }
    }

    /// Sets the nodes of a shard. Links to those that stay are kept.
    pub(crate) fn set(&self, shard: u32, members: &[Member], configured: &[String]) {
        let mut members: Vec<_> = members.iter().collect();
        members.sort_by_key(|member| (!member.leader, !member.voter));
        let members = members.iter().map(|one| (&one.client_address, one.last_ip.parse().ok()));
        let all = members.chain(configured.iter().map(|address| (address, None::<IpAddr>)));
        let mut by_shard = self.by_shard.write();
        let before = by_shard.remove(&shard).unwrap_or_default();
        let mut links: Vec<Arc<Link>> = Vec::new();
        for (address, seen) in all.filter(|(address, _)| !address.is_empty()) {
            let has_address = |link: &&Arc<Link>| link.address == *address;
            if links.iter().any(|link| has_address(&link)) {
                continue;
            }
            let link = before.iter().find(has_address).cloned().or_else(|| self.link(address));
            if let (Some(link), Some(_)) = (&link, seen) {
                *link.seen.lock() = seen;
            }
            links.extend(link);
        }
        if !links.is_empty() {
            by_shard.insert(shard, links);
        }
    }

    fn link(&self, address: &str) -> Option<Arc<Link>> {
        let to = Connector::to(Arc::clone(&self.resolver), address);
        Link::new(address, to.with_tls(self.tls.clone())).map(Arc::new)
    }

    /// Replaces a link that has reached a wrong node, so that its address is resolved again. DNS
    /// may have named an IP address that now belongs to a pod of another shard.
    fn renew(&self, shard: u32, wrong: &Arc<Link>) {
        if wrong.made_at.elapsed() < RENEWAL_PAUSE {
            return;
        }
        let mut by_shard = self.by_shard.write();
        let mut links = by_shard.get_mut(&shard).into_iter().flatten();
        if let Some(place) = links.find(|link| Arc::ptr_eq(link, wrong))
            && let Some(new) = self.link(&wrong.address)
        {
            new.fail();
            *place = new;
        }
    }

    /// The first node of a shard that has not failed lately, with `false`. If all have, the one
    /// whose failure is the oldest, with `true`.
    fn best(&self, shard: u32) -> Option<(Arc<Link>, bool)> {
        let by_shard = self.by_shard.read();
        let links = by_shard.get(&shard)?;
        let is_trusted = |link: &&Arc<Link>| {
            link.failed_at.lock().is_none_or(|at| at.elapsed() >= AVOID_AFTER_FAILURE)
        };
        match links.iter().find(is_trusted) {
            Some(link) => Some((Arc::clone(link), false)),
            None => links
                .iter()
                .min_by_key(|link| *link.failed_at.lock())
                .map(|link| (Arc::clone(link), true)),
        }
    }

    /// Whether this is the first node of its shard, which is the leader if one is known.
    fn is_preferred(&self, shard: u32, link: &Arc<Link>) -> bool {
        let by_shard = self.by_shard.read();
        by_shard.get(&shard).and_then(|all| all.first()).is_some_and(|one| Arc::ptr_eq(one, link))
    }

    /// The links to all known nodes of a shard.
    pub(super) fn all(&self, shard: u32) -> Vec<Arc<Link>> {
        self.by_shard.read().get(&shard).cloned().unwrap_or_default()
    }

    /// The link to the node of a shard with this address.
    pub(super) fn to(&self, shard: u32, address: &str) -> Option<Arc<Link>> {
        let by_shard = self.by_shard.read();
        by_shard.get(&shard)?.iter().find(|link| link.address == address).cloned()
    }
}

impl Router {
    /// The best node of another shard, and whether all have failed lately.
    pub(super) fn best_link(&self, shard: u32) -> Result<(Arc<Link>, bool)> {
        let set = || {
            self.links.set(shard, &[], self.addresses().get(&shard)?);
            self.links.best(shard)
        };
        self.links.best(shard).or_else(set).ok_or_else(|| {
            Error::Unavailable(format!(
                "this node has no address of shard {shard}; add one to the setting `shards`"
            ))
        })
    }

    /// A connection to a node of another shard, for the streams of the client API.
    ///
    /// # Errors
    /// `Unavailable` if this node knows none.
    pub fn channel(&self, shard: u32, is_narrow: bool) -> Result<Channel> {
        self.check_level_of(shard)?;
        Ok(self.best_link(shard)?.0.stream_channel(is_narrow))
    }

    /// Wraps a request in a call that names the intended shard and installation.
    pub(super) fn addressed(&self, shard: u32, request: Request) -> Call {
        let installation = self.installation().map(|id| Bytes::copy_from_slice(&id));
        let installation = installation.unwrap_or_default();
        Call { shard, installation, request: Some(request), ..Call::default() }
    }

    /// Calls any node of another shard, and returns the answer. A large answer holds a memory
    /// permit until it is dropped.
    ///
    /// # Errors
    /// Those of the node. `Unavailable` if none serves in time, and `OutcomeUnknown` if the answer
    /// to a call that may not be repeated is lost, and no member has its outcome.
    pub(crate) async fn call(
        &self,
        shard: u32,
        request: &Request,
        repeat: Repeat,
        ctx: Ctx,
    ) -> Result<Bytes> {
        let (begun, budget, mut permit) = (Instant::now(), &self.links.replies, None);
        self.check_own_level()?;
        self.check_level_of(shard)?;
        let needs_quorum = needs_quorum(request);
        self.check_up(shard, needs_quorum).await?;
        loop {
            let nearby = match repeat == Repeat::Safe && is_local_read(request) {
                true => Box::pin(self.read_nearby(shard, request, ctx.remaining(begun))).await?,
                false => None,
            };
            let answer = match nearby {
                Some(answer) => answer,
                None => self.call_any(shard, request, repeat, ctx.remaining(begun)).await?.0,
            };
            if matches!(request, Request::Changes(_)) {
                // Later `local` reads of the nearest member must see these changes.
                self.note_seen(shard, decode::<ChangesAnswer>(answer.clone())?.revision);
            }
            if needs_quorum {
                // A busy shard may serve requests, and be late with each report.
                self.end_outage(shard);
            }
            let bytes = answer.len();
            if offered_bytes(request) > budget.bytes().max(bytes) as u64 {
                // The caller already has a permit that covers the answer and exceeds this budget.
                // Its command may need several calls.
                return Ok(answer);
            }
            // The outcome of a write must not be lost.
            if budget.resize(&mut permit, bytes) || repeat == Repeat::Never {
                return Ok(permit.into_iter().fold(answer, |answer, permit| permit.hold(answer)));
            }
            // The caller waits for room without the answer, and then asks again.
            drop((answer, permit));
            let room = timeout(ctx.remaining(begun).timeout / 2, budget.reserve(bytes, None));
            permit = Box::pin(room).await.map_err(|_| {
                let why = "too many large responses from other shards are unread; try again";
                Error::ResourceExhausted(why.into())
            })?;
        }
    }

    /// Probes a node before it gets a pop. A leader often refuses because its followers are frozen,
    /// and such a follower would run the pop after its connection has broken.
    async fn check_responds(
        &self,
        shard: u32,
        link: &Link,
        deadline: Instant,
    ) -> Result<(), Failed> {
        let probe = self.addressed(shard, Request::Publish(Words::default()));
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        match link.call(self, probe, deadline - half).await {
            Err(Failed::Lost(why)) => Err(Failed::NotSent(why)),
            answer => answer.map(drop),
        }
    }

    /// Tries the nodes of a shard until one answers, the deadline is near, or a retry is unsafe.
    /// Returns the answer, which counts in no budget, and the link that was called last.
    pub(super) async fn call_any(
        &self,
        shard: u32,
        request: &Request,
        repeat: Repeat,
        ctx: Ctx,
    ) -> Result<(Bytes, Arc<Link>)> {
        debug_assert!(
            repeat == Repeat::Never || !matches!(request, Request::RunChecked(_)),
            "a transaction may be sent again although it had an effect"
        );
        let pops = ctx.pops && repeat == Repeat::Never;
        let WriteDeadline { due: deadline, end, .. } = Ctx { pops, ..ctx }.write_deadline();
        let (mut link, _) = self.best_link(shard)?;
        let step = step("another shard");
        step.set_number("larder.shard", shard);
        loop {
            let traceparent = step.parents().traceparent();
            let number = (repeat == Repeat::Never).then(|| self.links.numbers.next());
            let call = Call { traceparent, number, pops, ..self.addressed(shard, request.clone()) };
            let called = async {
                if pops && !self.links.is_preferred(shard, &link) {
                    Box::pin(self.check_responds(shard, &link, deadline)).await?;
                }
                link.call_until(self, call, deadline, end).await
            };
            let why = match called.await {
                Ok(answer) => {
                    *link.failed_at.lock() = None;
                    return Ok((answer, link));
                }
                Err(Failed::Lost(why)) if repeat == Repeat::Never => {
                    link.fail();
                    return Err(lost_write(shard, &why));
                }
                Err(Failed::Undecided(unknown, question)) => {
                    link.fail();
                    match Box::pin(self.recover(shard, request, *question, pops, end)).await {
                        Recovered::Answer(answer) => return Ok((answer, link)),
                        Recovered::Never => "its leader has changed".into(),
                        Recovered::Unknown => return Err(unknown),
                    }
                }
                Err(Failed::Outdated(_)) if Instant::now() + 2 * RETRY_PAUSE < deadline => {
                    may_retry().await?;
                    continue;
                }
                Err(Failed::Outdated(error)) => return Err(error),
                Err(Failed::NotSent(why) | Failed::Lost(why)) => why,
                Err(Failed::Refused(Error::Unavailable(why))) => format!("{}: {why}", link.address),
                Err(Failed::Misdirected(why)) => {
                    self.links.renew(shard, &link);
                    format!("{}: {why}", link.address)
                }
                Err(Failed::Refused(error)) => return Err(error),
            };
            link.fail();
            if Instant::now() + 2 * RETRY_PAUSE >= deadline {
                return Err(Error::Unavailable(format!("shard {shard} does not serve: {why}")));
            }
            let has_failed;
            (link, has_failed) = self.best_link(shard)?;
            if has_failed {
                sleep(RETRY_PAUSE).await;
            }
            may_retry().await?;
        }
    }
}

/// For how many bytes of an answer the caller has a permit.
fn offered_bytes(request: &Request) -> u64 {
    match request {
        Request::Read(read) => read.offered_bytes,
        Request::Redis(command) => command.offered_bytes,
        _ => 0,
    }
}
