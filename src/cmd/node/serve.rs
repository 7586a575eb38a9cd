//! `serve`: runs a node.

use crate::{
    cmd::{Failure, Global, node},
    config::{Given, Machine, ServeConfig, Settings, cgroup},
    error::Error,
    observe::tracing,
};

/// The end of its help.
pub(crate) const AFTER_HELP: &str = "\
A node finds the others by a list of peers, or by a template that contains {name}, as for pods. 1
or 3 nodes, the seeds, bootstrap the cluster. A node that is ready returns 200 at /readyz on its
HTTP port. On SIGTERM it transfers leadership, finishes open requests, and syncs its data. Settings
come from defaults, --config, environment variables and flags; the later one wins.

Examples:
  One node, with credentials that larder init-keys made:
    larder serve --keys-dir keys --name 0 --peers 0=127.0.0.1:7401 --data-dir data
  One of three nodes, on host b, with a copy of the same credentials:
    larder serve --keys-dir keys --name 1 --peers 0=a:7401,1=b:7401,2=c:7401 --data-dir data
  In a pod, which takes its name from the ordinal:
    larder serve --keys-dir keys --peer-template larder-{name}.larder-headless:7401 \\
      --seeds 0,1,2 --data-dir /var/lib/larder
  With a configuration file:
    LARDER_NAME=1 larder serve --config /etc/larder.toml";

/// Runs a node until it receives a stop signal.
///
/// # Errors
/// If a setting is invalid, or the node cannot start or continue.
pub async fn run(given: &Given, global: &Global) -> Result<(), Failure> {
    let settings = given.settings();
    start_log(settings.as_ref().ok().or(given.without_file().ok().as_ref()))?;
    let mut settings = settings?;
    settings.routes_off.iter().for_each(|shortcut| shortcut.switch_off());
    #[cfg(debug_assertions)]
    settings.plant.into_iter().for_each(crate::planted::plant);
    #[cfg(debug_assertions)]
    settings.threshold_seed.into_iter().for_each(crate::threshold::shrink);
    #[cfg(debug_assertions)]
    std::env::var_os("SIM_SLOW_PATHS").into_iter().for_each(crate::threshold::report_to);
    settings.keys_dir = global.keys_dir.clone().or(settings.keys_dir);
    settings.tls_name = global.tls_name.clone().or(settings.tls_name);
    let config = ServeConfig::new(settings, &Machine::this())?;
    if let Some(limit) = config.memory_limit_bytes {
        crate::memory::set_limit(limit, cgroup());
    }
    node::run(config).await
}

/// Starts the log before the settings are checked, so that it has their errors, too. If its own
/// settings are wrong, the check says so.
fn start_log(settings: Option<&Settings>) -> Result<(), Error> {
    let Some(Settings { log_level, log_format, .. }) = settings else { return Ok(()) };
    match (tracing::parse_level(log_level), log_format.parse()) {
        (Ok(_), Ok(format)) => super::traces::start_with_log(log_level, format),
        _ => Ok(()),
    }
}
