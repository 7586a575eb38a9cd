//! The table of all methods of the client API.
//!
//! A method is declared here and nowhere else. Routing, rights, limits, metrics, the health service
//! and the records of administrative commands follow from its row, which compiles only if it is
//! complete. A test compares the table with the protos.

use hyper::Request;
use tokio::time::Instant;
use tonic::Code;

use super::{
    backup,
    context::Api,
    dispatch::{Call, Route},
    events, pipeline, scan, watch,
};
use crate::{
    admission::Connection,
    net::RequestBody,
    observe::{RequestKind, RequestMethod},
};

/// Who may call a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Callers {
    /// All clients. [`Guard`](crate::service::Guard) checks their rights to data.
    Clients,
    /// Only administrators.
    Admins,
}

/// The limit on the requests of a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permit {
    /// They count among the requests in flight.
    Request,
    /// They have a limit of their own, as all streams have.
    Own,
    /// None, so that an operator can act on an overloaded node.
    None,
}

/// A row of the table, without the function that it calls.
struct Row {
    /// The service and the method, as spans name them.
    path: &'static str,
    callers: Callers,
    permit: Permit,
    metrics: RequestMethod,
}

macro_rules! methods {
    ($($service:ident {
        $($name:ident: $callers:ident, $permit:ident, $kind:ident, $call:ident($($how:expr),+);)+
    })+) => {
        /// A method of the client API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Method {
            $($($name,)+)+
            /// An unknown path.
            Unknown,
        }

        /// In the order of [`Method`].
        static ROWS: &[Row] = &[
            $($(Row {
                path: concat!("larder.v1.", stringify!($service), "/", stringify!($name)),
                callers: Callers::$callers,
                permit: Permit::$permit,
                metrics: RequestMethod { label: stringify!($name), kind: RequestKind::$kind },
            },)+)+
            Row {
                path: "unknown",
                callers: Callers::Clients,
                permit: Permit::None,
                metrics: RequestMethod { label: "unknown", kind: RequestKind::Other },
            },
        ];

        /// The full names of the services.
        pub(super) const SERVICES: &[&str] = &[$(concat!("larder.v1.", stringify!($service)),)+];

        /// Calls the method with the request's path.
        pub(super) fn call(route: &Route, request: Request<RequestBody>) -> Call {
            match request.uri().path() {
                $($(concat!("/larder.v1.", stringify!($service), "/", stringify!($name)) => {
                    route.$call(Method::$name, request, $($how),+)
                })+)+
                path => route.unknown_method(path),
            }
        }
    };
}

// The columns: name, who may call it, its limit, how the metrics count it, and its function.
// `waiting` methods may wait for other clients.
// `audited` methods are administrative commands. Their second function says what they change.
methods! {
    Cache {
        Get: Clients, Request, Read, waiting(Api::get);
        Set: Clients, Request, Write, unary(Api::set);
        Delete: Clients, Request, Write, unary(Api::delete);
        Increment: Clients, Request, Write, unary(Api::increment);
        Touch: Clients, Request, Write, unary(Api::touch);
        Edit: Clients, Request, Write, unary(Api::edit);
        Take: Clients, Request, Write, unary(Api::take);
        Look: Clients, Request, Read, unary(Api::look);
        Move: Clients, Request, Write, unary(Api::rename);
        KeepFill: Clients, Request, Other, unary(Api::keep_fill);
        Txn: Clients, Request, Write, unary(Api::txn);
        // A batch usually writes.
        Batch: Clients, Request, Write, unary(Api::batch);
        DeletePrefix: Clients, Request, Write, unary(Api::delete_prefix);
        OpenSession: Clients, Request, Other, unary(Api::open_session);
        CloseSession: Clients, Request, Other, unary(Api::close_session);
        Scan: Clients, Own, Stream, stream(scan::start);
        Watch: Clients, Own, Other, stream(watch::start);
        // Its operations also count under their own methods.
        Pipeline: Clients, Own, Stream, stream_both_ways(pipeline::start);
    }
    Locks {
        Lock: Clients, Request, Other, waiting(Api::lock);
        KeepAlive: Clients, Request, Other, unary(Api::keep_alive);
        Unlock: Clients, Request, Other, unary(Api::unlock);
        GetHolder: Admins, Request, Other, unary(Api::get_holder);
    }
    Keyspaces {
        ListKeyspaces: Clients, Request, Other, unary(Api::list_keyspaces);
        GetLimits: Clients, Request, Other, unary(Api::get_limits);
        CreateKeyspace: Admins, Request, Other,
            audited(Api::create_keyspace, |request| keyspace(&request.name));
        SetKeyspace: Admins, Request, Other,
            audited(Api::set_keyspace, |request| keyspace(&request.name));
        // Not `audited`: the method records the command itself, with its revision.
        DropKeyspace: Admins, Request, Other, unary(Api::drop_keyspace);
        // `Guard` checks it as a write to every key. The method records the command itself.
        FlushKeyspace: Clients, Request, Other, unary(Api::flush_keyspace);
        SampleKeys: Clients, Request, Other, unary(Api::sample_keys);
        SetLimits: Admins, Request, Other,
            audited(Api::set_limits, |request| format!("to {} bytes", request.cap_bytes));
    }
    Cluster {
        Status: Clients, None, Other, unary(Api::node_status);
        Members: Clients, None, Other, unary(Api::members);
        Events: Admins, Own, Other, stream(events::start);
        Backup: Admins, Own, Other, stream(backup::start);
        RaiseRevision: Admins, Request, Other,
            audited(Api::raise_revision, |request| format!("to {}", request.revision));
        TransferLeader: Admins, None, Other,
            audited(Api::transfer_leader, |request| node(&request.name));
        RetireMember: Admins, None, Other,
            audited(Api::retire_member, |request| node(&request.name));
        PromoteMember: Admins, None, Other,
            audited(Api::promote_member, |request| node(&request.name));
        FinishUpgrade: Admins, None, Other, audited(Api::finish_upgrade, |_| String::new());
        Leave: Admins, None, Other, audited(Api::leave, |_| String::new());
        Recover: Admins, None, Other,
            audited(Api::recover, |request| format!("cluster {}", request.cluster_id));
        PlanRecovery: Admins, None, Other, unary(Api::plan_recovery);
        Digest: Admins, Own, Other, unary(Api::digest);
    }
    Shards {
        ListShards: Clients, None, Other, unary(Api::list_shards);
        MoveKeyspace: Admins, Request, Other,
            audited(Api::move_keyspace, |request| match request.cancel {
                true => format!("{}, given up", keyspace(&request.name)),
                false => format!("{} to shard {}", keyspace(&request.name), request.shard),
            });
        SpreadKeyspace: Admins, Request, Other,
            audited(Api::spread_keyspace, |request| match request.force {
                true => format!("{} by force", keyspace(&request.name)),
                false => keyspace(&request.name),
            });
    }
    Sessions {
        ListSessions: Admins, None, Other, unary(Api::list_sessions);
        CloseSessions: Admins, None, Other,
            audited(Api::close_sessions, |it| format!("of {} sessions", it.sessions.len()));
    }
}

fn keyspace(name: &str) -> String {
    format!("keyspace {}", if name.is_empty() { "default" } else { name })
}

fn node(name: &str) -> String {
    if name.is_empty() { String::new() } else { format!("node {name}") }
}

impl Method {
    fn row(self) -> &'static Row {
        &ROWS[self as usize]
    }

    /// Its name, which is also its label in the metrics.
    pub(super) fn name(self) -> &'static str {
        self.row().metrics.label
    }

    /// Its name with that of its service.
    pub(super) fn path(self) -> &'static str {
        self.row().path
    }

    /// Whether it only reads or writes data.
    pub(super) fn is_on_data(self) -> bool {
        matches!(self.row().metrics.kind, RequestKind::Read | RequestKind::Write)
    }

    /// Records whether a finished call shows that its client needs a quorum. A node that loses its
    /// quorum disconnects such clients, so that they try another node. Any read may be `local`, so
    /// only a watch or a failed call shows the need.
    pub(super) fn record_quorum_need(self, connection: &Connection, code: Code, begun: Instant) {
        let has_failed = matches!(
            code,
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
        );
        let is_of_application = !self.needs_admin() && self.row().permit != Permit::None;
        if self == Self::Watch || has_failed && is_of_application {
            connection.needs_quorum(|| begun);
        } else if code == Code::Ok && (self.is_on_data() || self == Self::Scan) {
            connection.mark_as_served();
        }
    }

    /// Whether the method is refused on a connection beyond the port's limit. The methods for
    /// operators work on such a connection too.
    pub(super) fn needs_admitted_connection(self) -> bool {
        ["larder.v1.Cache/", "larder.v1.Locks/"].iter().any(|start| self.path().starts_with(start))
    }

    /// Whether it needs the role of an administrator.
    pub(super) fn needs_admin(self) -> bool {
        self.row().callers == Callers::Admins
    }

    /// Whether it counts among the requests in flight.
    pub(super) fn needs_permit(self) -> bool {
        self.row().permit == Permit::Request
    }

    /// Whether it is a stream that counts itself when it ends.
    pub(super) fn counts_at_end(self) -> bool {
        self.row().metrics.kind == RequestKind::Stream
    }
}

/// All methods, for [`Metrics::new`](crate::observe::Metrics::new).
pub fn request_methods() -> impl Iterator<Item = RequestMethod> {
    ROWS.iter().map(|row| row.metrics)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;
    use crate::proto::v1::DESCRIPTORS;

    #[test]
    fn the_table_has_the_methods_of_the_protos() {
        let mut declared = BTreeSet::new();
        for file in FileDescriptorSet::decode(DESCRIPTORS).unwrap().file {
            for service in &file.service {
                let path = |name| format!("{}.{}/{name}", file.package(), service.name());
                declared.extend(service.method.iter().map(|method| path(method.name())));
            }
        }
        let known = ROWS[..Method::Unknown as usize].iter().map(|row| row.path.to_owned());
        assert_eq!(known.collect::<BTreeSet<_>>(), declared);
    }
}
