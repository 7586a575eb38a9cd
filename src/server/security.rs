//! Sets up a node's security: loads its credentials (TLS certificates and tokens) and its file of
//! roles, keeps them up to date, and builds the TLS settings of its ports.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, interval},
};

use super::credentials_secret::CredentialsCopy;
use crate::{
    config::{Plaintext, ServeConfig},
    credentials::{NodeKeys, is_dns_name},
    error::Result,
    kubernetes,
    net::{DialTls, HostPort, PortTls},
    observe::Metrics,
    service::Access,
    state::MAX_SHARDS,
    time::{Clock, SystemClock},
};

/// How often the signing keys for service account tokens are read from Kubernetes.
const ACCOUNTS_INTERVAL: Duration = Duration::from_secs(60);
/// How often the refusal of such an account's token is logged at most.
const REFUSALS_INTERVAL: Duration = Duration::from_secs(10);

/// The authentication and TLS of each port. Without credentials, there is no TLS.
pub(super) struct Security {
    pub(super) access: Arc<Access>,
    /// For connections to other nodes.
    pub(super) to_peers: Option<DialTls>,
    pub(super) peer_port: Option<PortTls>,
    pub(super) client_port: Option<PortTls>,
}

impl Security {
    /// Loads the credentials and the file of roles. Spawns tasks in `serving` that follow their
    /// changes.
    pub(super) async fn open(
        config: &ServeConfig,
        metrics: &Arc<Metrics>,
        serving: &mut JoinSet<()>,
    ) -> Result<Self> {
        if let (Some(name), Some(dir)) =
            (config.keys_secret.clone(), config.settings.keys_dir.clone())
        {
            let secret = Arc::new(kubernetes::Secret::new(name));
            // A node of any shard may create the Secret, so its certificate must cover the hosts of
            // all shards.
            let of_shards =
                config.shards.values().flatten().filter_map(|address| address.parse().ok());
            let of_shards =
                of_shards.map(|address: HostPort| address.host.trim_end_matches('.').to_owned());
            let future =
                config.domain().map(|own| domains_of_all_shards(&own, config.settings.shard));
            let present: BTreeSet<String> = of_shards.chain(config.domain()).collect();
            let mut hosts: Vec<_> = present.iter().flat_map(|it| names_of_replicas(it)).collect();
            let domains: BTreeSet<_> =
                present.into_iter().chain(future.unwrap_or_default()).collect();
            hosts.extend(domains.iter().map(|domain| format!("*.{domain}")));
            let keys = CredentialsCopy { secret, dir, tls_name: config.tls_name.clone(), hosts };
            keys.wait().await;
            serving.spawn(keys.follow());
        }
        let access = Access::open();
        let keys = config.settings.keys_dir.as_deref().map(NodeKeys::open).transpose()?;
        if let Some(keys) = &keys {
            let tokens = Arc::clone(&access);
            keys.follow_tokens(move |data, admin| tokens.set_tokens(data, admin));
            if config.plaintext == Plaintext::All {
                access.stay_open();
            }
        }
        if let Some(file) = config.settings.access_file.clone() {
            access.read_file(&file)?;
            serving.spawn(Arc::clone(&access).follow(file));
            serving.spawn(follow_accounts(Arc::clone(&access), config.tls_name.clone()));
        }
        let Some(keys) = keys else {
            return Ok(Self { access, to_peers: None, peer_port: None, client_port: None });
        };
        if let Some(address) = config.redis_cluster_addr {
            let host = config.advertised(address.port()).host;
            if !keys.are_for(&host) {
                tracing::warn!(
                    host,
                    "this node's certificate lacks its hostname, which Redis Cluster clients \
                     verify; create new credentials, as docs/redis.md says"
                );
            }
        }
        let metrics = Arc::clone(metrics);
        let expiry = Arc::clone(&metrics);
        serving.spawn(keys.clone().follow_expiry(move |days| expiry.certificate_days_left(days)));
        // Counts a plaintext connection until the returned guard is dropped.
        let count: Arc<dyn Fn() -> Box<dyn Send + Sync> + Send + Sync> =
            Arc::new(move || Box::new(metrics.plaintext_connection()));
        let (dialled, of_peers, checked) = (keys.clone(), keys.clone(), keys.clone());
        let (of_clients, checked_clients, of_nodes) = (keys.clone(), keys.clone(), keys);
        let all = config.plaintext == Plaintext::All;
        Ok(Self {
            access,
            to_peers: Some(DialTls::new(move || Ok(dialled.to_peers())).or_plaintext(all)),
            peer_port: Some(PortTls {
                config: Arc::new(move || of_peers.peer_port()),
                refusal: Some(Arc::new(move |chain| Box::pin(checked.clone().refuse(chain)))),
                plaintext: all.then(|| Arc::clone(&count)),
                is_node: None,
            }),
            client_port: Some(PortTls {
                config: Arc::new(move || of_clients.client_port()),
                refusal: Some(Arc::new(move |chain| {
                    Box::pin(checked_clients.clone().refuse_client(chain))
                })),
                plaintext: (config.plaintext != Plaintext::None).then_some(count),
                is_node: Some(Arc::new(move |chain| of_nodes.admit(chain))),
            }),
        })
    }
}

/// The domains of the headless Services that the Helm chart gives to all possible shards, derived
/// from the `domain` of one `shard`. The certificate is created once, and must also cover the
/// shards that are added later.
fn domains_of_all_shards(domain: &str, shard: u32) -> Vec<String> {
    const MAX_LABEL_BYTES: usize = 63;
    let suffix = |shard| match shard {
        0 => "-headless".to_owned(),
        _ => format!("-shard{shard}-headless"),
    };
    let Some((service, rest)) = domain.split_once('.') else { return Vec::new() };
    let Some(release) = service.strip_suffix(&suffix(shard)) else { return Vec::new() };
    let services = (0..MAX_SHARDS).map(|shard| format!("{release}{}", suffix(shard)));
    let valid = services.filter(|service| service.len() <= MAX_LABEL_BYTES);
    valid.map(|service| format!("{service}.{rest}")).collect()
}

/// The names of the Service that the Helm chart gives to the read replicas of the shard with this
/// `domain`: the whole name, and the shorter ones that a pod's search list completes.
fn names_of_replicas(domain: &str) -> Vec<String> {
    let Some((shard, rest)) = domain.split_once("-headless.") else { return Vec::new() };
    let whole = format!("{shard}-replica.{rest}");
    let shorter = whole.match_indices('.').take(3).map(|(end, _)| whole[..end].to_owned());
    // No DNS name ends in a label of digits, but a namespace may be one.
    shorter.chain([whole.clone()]).filter(|name| is_dns_name(name)).collect()
}

/// Polls Kubernetes for the keys that sign service account tokens, if a role has such an account.
/// The last keys stay in use while the API server is unreachable.
async fn follow_accounts(access: Arc<Access>, tls_name: String) {
    let (mut reads, mut last_error) = (interval(ACCOUNTS_INTERVAL), None);
    let logged_at = Arc::new(Mutex::new(None));
    loop {
        reads.tick().await;
        if !access.names_service_accounts() {
            continue;
        }
        let error = match kubernetes::Issuer::fetch().await {
            Ok(issuer) => {
                let (tls_name, logged_at) = (tls_name.clone(), Arc::clone(&logged_at));
                access.set_accounts(Arc::new(move |token| {
                    match issuer.check(token, &tls_name, SystemClock::new().wall()) {
                        Ok(account) => Some((account.name, account.left)),
                        Err(why) => {
                            log_refusal(&logged_at, &why);
                            None
                        }
                    }
                }));
                None
            }
            Err(error) => Some(error.to_string()),
        };
        if error != last_error
            && let Some(error) = &error
        {
            tracing::error!(%error, "cannot read the signing keys for service account tokens");
        }
        last_error = error;
    }
}

/// Logs why the token of a service account is refused. Stays silent for a while afterwards, because
/// anyone can send wrong tokens.
fn log_refusal(logged_at: &Mutex<Option<Instant>>, why: &str) {
    let mut logged_at = logged_at.lock();
    if logged_at.is_none_or(|at| at.elapsed() >= REFUSALS_INTERVAL) {
        tracing::warn!("the token of a service account is refused: {why}");
        *logged_at = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::KeyFiles;

    #[test]
    fn the_service_of_the_read_replicas_has_all_its_names() {
        let names = names_of_replicas("a-headless.ns.svc.local");
        assert_eq!(
            names,
            ["a-replica", "a-replica.ns", "a-replica.ns.svc", "a-replica.ns.svc.local"]
        );
        assert!(names_of_replicas("nodes.example.org").is_empty());
        KeyFiles::make_for("a.123.svc", &names_of_replicas("a-headless.123.svc")).unwrap();
    }

    #[tokio::test]
    async fn the_certificate_of_any_shard_covers_those_that_are_added_later() {
        let domains = domains_of_all_shards("larder-headless.cache.svc", 0);
        assert_eq!(domains, domains_of_all_shards("larder-shard2-headless.cache.svc", 2));
        assert!(domains_of_all_shards("nodes.example.org", 0).is_empty());
        let hosts: Vec<_> = domains.iter().map(|domain| format!("*.{domain}")).collect();
        let dir = tempfile::tempdir().unwrap();
        KeyFiles::make_for("larder.cache.svc", &hosts).unwrap().write(dir.path()).unwrap();
        let keys = NodeKeys::open(dir.path()).unwrap();
        for name in ["larder", "larder-shard1", "larder-shard31"] {
            assert!(keys.are_for(&format!("{name}-0.{name}-headless.cache.svc")), "{name}");
        }
        assert!(!keys.are_for("other-0.other-headless.cache.svc"));
    }
}
