//! A server of Redis or Valkey of this run: on a port of the loopback, ended with its owner.

use std::{
    net::{Ipv4Addr, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use tokio::time::Instant;

/// The program of Redis.
pub(crate) const REDIS: &str = "redis-server";
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A running server.
pub(crate) struct Server {
    process: Child,
    port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Server {
    /// Starts a server with these settings. If it is not installed, this says so and returns
    /// `None`.
    pub(crate) fn start(program: &Path, port: u16, settings: &[&str]) -> Result<Option<Self>> {
        let process = Command::new(program)
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
            .args(["--save", "", "--appendonly", "no"])
            .args(settings)
            .stdout(Stdio::null())
            .spawn();
        let process = match process {
            Ok(process) => process,
            Err(error) => {
                println!(
                    "\nNO FIGURES OF REDIS: redis-server does not start ({error}). Install it: apt-get install redis-server\n"
                );
                return Ok(None);
            }
        };
        let server = Self { process, port };
        server.wait_until_it_listens()?;
        Ok(Some(server))
    }

    fn wait_until_it_listens(&self) -> Result<()> {
        let end = Instant::now() + START_TIMEOUT;
        loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)) {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > end => {
                    return Err(error).context("redis-server does not listen");
                }
                Err(_) => std::thread::yield_now(),
            }
        }
    }

    /// The id of its process.
    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }
}
