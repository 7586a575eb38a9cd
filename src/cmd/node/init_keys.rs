//! `init-keys`: makes the keys of a cluster.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::{
    cmd::{Failure, Printer},
    credentials::KeyFiles,
};

/// Create a cluster's credentials: TLS certificates and client tokens.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Copy the directory to every node, and start each with --keys-dir. An application needs only ca.crt
and token. A process with tls.key is a node, and admin-token gives access to everything.

Examples:
  larder init-keys keys
  larder init-keys keys --host a.example --host b.example --host c.example
  larder serve --keys-dir keys --name 0 --peers 0=a:7401,1=b:7401,2=c:7401 --data-dir data
  larder --keys-dir keys --endpoints a:7400 status")]
pub struct InitKeysArgs {
    /// The directory to create. It must not exist.
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// The host of a node, or *.DOMAIN for all of them. Redis Cluster clients verify it against
    /// the certificate. May be given several times.
    #[arg(long, value_name = "HOST")]
    pub host: Vec<String>,
}

/// Runs `init-keys`.
pub(crate) fn run(printer: Printer, args: &InitKeysArgs, name: &str) -> Result<(), Failure> {
    KeyFiles::make_for(name, &args.host)?.write_new(&args.dir)?;
    if printer.is_json() {
        return printer.json(&json!({ "dir": args.dir, "tls_name": name }));
    }
    printer.note(&format!(
        "created credentials in {}; copy the directory to every node, and start each with \
         --keys-dir",
        args.dir.display()
    ));
    Ok(())
}
