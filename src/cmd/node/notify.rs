//! Tells the service manager how the node is, for systemd units with `Type=notify`.
//!
//! A message is one datagram of `NAME=value` lines, as sd_notify(3) defines it. Without a service
//! manager, nothing happens. systemd counts the node as started once its ports are open. The node
//! may still wait for others then, so `systemctl status` shows the readiness checks that fail.

use std::{
    convert::Infallible,
    env,
    ffi::OsStr,
    future::pending,
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
    time::Duration,
};

use tokio::time::sleep;

use crate::{server::Server, service::ClusterView};

/// The variable with the service manager's socket.
const SOCKET: &str = "NOTIFY_SOCKET";
/// How long a service manager that does not read may delay the node.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to look at the readiness checks.
const ROUND: Duration = Duration::from_secs(1);

/// Sends a message to the service manager, if there is one.
pub(crate) fn notify(message: &str) {
    let socket = env::var_os(SOCKET).filter(|socket| !socket.is_empty());
    if let Some(Err(error)) = socket.map(|socket| send(&socket, message)) {
        tracing::warn!(%error, message, "cannot notify the service manager at {SOCKET}");
    }
}

/// Sends a message to a socket: a path, or an abstract name after `@`.
fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(socket),
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(WRITE_TIMEOUT))?;
    sender.send_to_addr(message.as_bytes(), &address?).map(drop)
}

/// Keeps the service manager's status line up to date.
pub(crate) async fn report(server: &Server) -> Infallible {
    if env::var_os(SOCKET).is_none() {
        pending::<()>().await;
    }
    let mut reported = String::new();
    loop {
        let failing = server.view().checks().into_iter().find_map(|check| check.failing);
        let status = failing.map_or("ready".into(), |why| format!("not ready: {why}"));
        if status != reported {
            notify(&format!("STATUS={}", status.replace('\n', " ")));
            reported = status;
        }
        sleep(ROUND).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &UnixDatagram) -> String {
        let mut message = [0; 64];
        let length = socket.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).into_owned()
    }

    #[test]
    fn a_message_reaches_a_path_and_an_abstract_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), "READY=1").unwrap();
        assert_eq!(received(&manager), "READY=1");

        let name = format!("larder-{}", uuid::Uuid::new_v4());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let manager = UnixDatagram::bind_addr(&address).unwrap();
        send(OsStr::new(&format!("@{name}")), "STOPPING=1").unwrap();
        assert_eq!(received(&manager), "STOPPING=1");
    }

    #[test]
    fn a_missing_or_full_socket_is_an_error_and_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        assert_eq!(send(path.as_os_str(), "READY=1").unwrap_err().kind(), io::ErrorKind::NotFound);
        let _never_reads = UnixDatagram::bind(&path).unwrap();
        let sent = (0..10_000).map(|_| send(path.as_os_str(), "READY=1"));
        let refused = sent.filter_map(Result::err).next().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
    }
}
