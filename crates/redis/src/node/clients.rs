//! The clients of this node, as other clients see them: for CLIENT LIST, KILL and TRACKING.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::oneshot, time::Instant};

use super::messages::invalidations::Invalidations;
use crate::{
    admission::{Connection, SoftLimit},
    latch::Latch,
    protocol::reply::Version,
    service::{Access, RoleId},
};

/// The size of each member's range of client ids. So a client has the same id in the lists of all
/// nodes.
const IDS_PER_MEMBER: u64 = 1 << 32;
/// The number of such ranges. It keeps all ids below 2^53.
const MEMBERS: u64 = 1 << 20;

/// All clients of this node.
pub(crate) struct Clients {
    next: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<ClientHandle>>>,
    /// Counts the invalidations that wait.
    unread: Arc<SoftLimit>,
}

/// A client, as others see it.
pub(crate) struct ClientHandle {
    pub(crate) id: u64,
    /// Both ends of its connection.
    pub(crate) address: SocketAddr,
    pub(crate) local_address: SocketAddr,
    pub(crate) since: Instant,
    pub(crate) invalidations: Invalidations,
    profile: Mutex<Profile>,
    /// Set while the client is blocked. CLIENT UNBLOCK sends whether the command fails with an
    /// error.
    waits: Mutex<Option<oneshot::Sender<bool>>>,
    /// Set once the connection has ended, or must end after its present command.
    gone: Latch,
}

/// What CLIENT LIST shows of a client, as of its last command.
#[derive(Debug, Clone, Default)]
pub(crate) struct Profile {
    pub(crate) role: RoleId,
    pub(crate) name: Bytes,
    /// The name and the version of its library.
    pub(crate) library: [Bytes; 2],
    pub(crate) version: Version,
    pub(crate) database: u32,
    pub(crate) command: &'static str,
    pub(crate) active: Option<Instant>,
    /// The numbers of channels and of patterns that it has subscribed to.
    pub(crate) subscriptions: [usize; 2],
    /// The number of commands since MULTI.
    pub(crate) queued: Option<usize>,
    pub(crate) reads_locally: bool,
    pub(crate) tracking: Option<TrackingProfile>,
}

/// How a client tracks keys.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TrackingProfile {
    pub(crate) is_broadcast: bool,
    /// The client that gets the messages; 0 for this one.
    pub(crate) target: u64,
    /// Whether that client has gone.
    pub(crate) has_lost_target: bool,
}

impl Clients {
    /// `unread` counts the invalidations that wait for clients.
    pub(crate) fn new(member: u64, unread: Arc<SoftLimit>) -> Self {
        let next = AtomicU64::new((member % MEMBERS) * IDS_PER_MEMBER + 1);
        Self { next, open: Mutex::default(), unread }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<ClientHandle>>> {
        self.open.lock()
    }

    /// Adds a client that has connected.
    pub(crate) fn add(
        &self,
        connection: &Connection,
        local_address: SocketAddr,
    ) -> Arc<ClientHandle> {
        let peer = self.peer(self.next.fetch_add(1, Relaxed), connection, local_address);
        self.lock().insert(peer.id, Arc::clone(&peer));
        peer
    }

    /// A client of another node, which is in no list here.
    pub(crate) fn unlisted(&self, connection: &Connection) -> Arc<ClientHandle> {
        self.peer(0, connection, connection.address())
    }

    fn peer(
        &self,
        id: u64,
        connection: &Connection,
        local_address: SocketAddr,
    ) -> Arc<ClientHandle> {
        Arc::new(ClientHandle {
            id,
            address: connection.address(),
            local_address,
            since: Instant::now(),
            invalidations: Invalidations::new(&self.unread),
            profile: Mutex::new(Profile { role: RoleId::STRANGER, ..Profile::default() }),
            waits: Mutex::default(),
            gone: Latch::default(),
        })
    }

    /// Removes a client whose connection has ended.
    pub(crate) fn remove(&self, id: u64) {
        if let Some(peer) = self.lock().remove(&id) {
            peer.gone.set();
        }
    }

    pub(crate) fn find(&self, id: u64) -> Option<Arc<ClientHandle>> {
        self.lock().get(&id).filter(|peer| !peer.is_gone()).cloned()
    }

    /// All clients in the order in which they connected, without those that were killed.
    pub(crate) fn all(&self) -> Vec<Arc<ClientHandle>> {
        self.lock().values().filter(|peer| !peer.is_gone()).cloned().collect()
    }
}

/// The text without spaces and line breaks, which would look like further fields and clients.
fn one_word(text: &str) -> String {
    let breaks = |letter: char| letter.is_whitespace() || letter.is_control();
    let shown = |letter: char| match breaks(letter) {
        true => letter.escape_unicode().to_string(),
        false => letter.to_string(),
    };
    text.chars().map(shown).collect()
}

impl ClientHandle {
    fn lock(&self) -> MutexGuard<'_, Profile> {
        self.profile.lock()
    }

    pub(crate) fn profile(&self) -> Profile {
        self.lock().clone()
    }

    pub(crate) fn set_profile(&self, profile: Profile) {
        *self.lock() = profile;
    }

    pub(crate) fn role(&self) -> RoleId {
        self.lock().role
    }

    /// The name of its role.
    pub(crate) fn user(&self, access: &Access) -> String {
        if access.needs_token() { access.name(self.role()) } else { "default".to_owned() }
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        self.lock().subscriptions.iter().sum::<usize>() > 0
    }

    /// Notes that the client waits until the result is dropped. It gets a message if another client
    /// ends the wait.
    pub(crate) fn begin_wait(&self) -> oneshot::Receiver<bool> {
        let (end, ended) = oneshot::channel();
        *self.waits.lock() = Some(end);
        ended
    }

    /// Ends the client's wait for elements. Returns false if it does not wait.
    pub(crate) fn end_wait(&self, is_error: bool) -> bool {
        let end = self.waits.lock().take();
        end.is_some_and(|end| end.send(is_error).is_ok())
    }

    fn is_waiting(&self) -> bool {
        let waits = self.waits.lock();
        waits.as_ref().is_some_and(|end| !end.is_closed())
    }

    /// Ends the connection after its present command. What the client sent after it is dropped.
    pub(crate) fn kill(&self) {
        self.gone.set();
    }

    /// Returns once the connection has ended, or must end.
    pub(crate) fn gone(&self) -> impl Future<Output = ()> {
        self.gone.wait()
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.gone.is_set()
    }

    /// The line of CLIENT LIST, with the fields of Redis in their order. Those of its buffers are
    /// 0, because Larder has others.
    pub(crate) fn describe(&self, access: &Access) -> String {
        let profile = self.profile();
        let text = String::from_utf8_lossy;
        let tracking = profile.tracking;
        let [channels, patterns] = profile.subscriptions;
        let mut flags = String::new();
        for (flag, is_set) in [
            ('P', channels + patterns > 0),
            ('x', profile.queued.is_some()),
            ('b', self.is_waiting()),
            ('t', tracking.is_some()),
            ('R', tracking.is_some_and(|tracking| tracking.has_lost_target)),
            ('B', tracking.is_some_and(|tracking| tracking.is_broadcast)),
            ('r', profile.reads_locally),
        ] {
            flags.extend(is_set.then_some(flag));
        }
        if flags.is_empty() {
            flags.push('N');
        }
        let user = one_word(&self.user(access));
        format!(
            "id={} addr={} laddr={} fd=0 name={} age={} idle={} flags={flags} db={} sub={channels} \
             psub={patterns} ssub=0 multi={} qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 \
             obl=0 oll=0 omem=0 tot-mem=0 events=r cmd={} user={user} redir={} resp={} lib-name={} \
             lib-ver={}\n",
            self.id,
            self.address,
            self.local_address,
            text(&profile.name),
            self.since.elapsed().as_secs(),
            profile.active.map_or(0, |active| active.elapsed().as_secs()),
            profile.database,
            profile.queued.map_or(-1, |count| count as i64),
            profile.command,
            tracking.map_or(-1, |tracking| tracking.target as i64),
            if profile.version == Version::Three { 3 } else { 2 },
            text(&profile.library[0]),
            text(&profile.library[1]),
        )
    }
}
