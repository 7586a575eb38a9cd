//! `session`: lists and closes the sessions of all clients.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::{
    client::{Client, OpenSession},
    cmd::{Failure, Printer, duration, output::table, progress::size_cell},
};

/// List and close the sessions of all clients.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Clients open a session for locks and for writes that must be applied exactly once. The cluster
allows 10,000 open sessions. Both commands need an administrator's token.

Examples:
  larder session list
  larder session close --unused-for 1h")]
pub struct SessionArgs {
    /// What to do.
    #[command(subcommand)]
    pub verb: SessionVerb,
}

/// The subcommands of `session`.
#[derive(Debug, Clone, Subcommand)]
pub enum SessionVerb {
    /// List all open sessions.
    List,
    /// Close sessions of any client.
    #[command(after_help = "\
A client that still uses a closed session gets an error for its next write, and must read the key
to know whether an earlier attempt was applied. Larder's own client then opens another session.

Examples:
  larder session close 12345678901234567890
  larder session close --unused-for 1h
  larder session close --unused-for 0s      close all")]
    Close {
        /// The ids, as larder session list shows them.
        #[arg(value_name = "ID", required_unless_present = "unused_for")]
        ids: Vec<u64>,
        /// Close all sessions that were idle for this time: 30s, 10m, 1h.
        #[arg( long, value_name = "TIME", value_parser = duration, conflicts_with = "ids" )]
        unused_for: Option<Duration>,
    },
}

/// Runs `session`.
pub(crate) async fn run(
    client: &Client,
    printer: Printer,
    args: SessionArgs,
) -> Result<(), Failure> {
    match args.verb {
        SessionVerb::List => list(client, printer).await,
        SessionVerb::Close { mut ids, unused_for } => {
            if let (Some(least), true) = (unused_for, ids.is_empty()) {
                let sessions = client.sessions().await?.sessions.into_iter();
                let unused = sessions.filter(|session| session.unused_for() >= least);
                ids = unused.map(|session| session.id).collect();
            }
            let closed = client.close_sessions(ids).await?;
            if printer.is_json() {
                return printer.json(&json!({ "closed": closed }));
            }
            let sessions = if closed == 1 { "session" } else { "sessions" };
            printer.note(&format!("{closed} {sessions} closed"));
            Ok(())
        }
    }
}

async fn list(client: &Client, printer: Printer) -> Result<(), Failure> {
    let answer = client.sessions().await?;
    if printer.is_json() {
        let session = |session: &OpenSession| {
            json!({
                // As text, because many programs round large numbers.
                "id": session.id.to_string(),
                "idle_ms": session.idle.as_millis() as u64,
                "expires_ms": session.expires_in.as_millis() as u64,
                "outcomes": session.outcomes,
                "bytes": session.bytes,
                "role": session.role,
                "address": session.address,
            })
        };
        let sessions: Vec<_> = answer.sessions.iter().map(session).collect();
        return printer.json(&json!({ "sessions": sessions, "revision": answer.header.revision }));
    }
    let columns = ["ID", "UNUSED FOR", "EXPIRES IN", "OUTCOMES", "BYTES", "ROLE", "ADDRESS"];
    let mut table = table(&columns, &["ID", "UNUSED FOR", "EXPIRES IN", "OUTCOMES", "BYTES"]);
    let seconds = |time: Duration| format!("{} s", time.as_secs());
    let known = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
    for session in &answer.sessions {
        table.add_row([
            session.id.to_string(),
            seconds(session.unused_for()),
            seconds(session.expires_in),
            session.outcomes.to_string(),
            size_cell(session.bytes),
            known(&session.role),
            known(&session.address),
        ]);
    }
    printer.bytes(table.to_string().as_bytes())
}
