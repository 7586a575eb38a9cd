use std::{fs, path::Path, time::Duration};

use clap::{Args, Command, FromArgMatches};

use super::*;

fn sentence<T: fmt::Debug>(result: Result<T>) -> String {
    match result {
        Err(Error::Invalid(sentence)) => sentence,
        other => panic!("not refused: {other:?}"),
    }
}

fn raw() -> Settings {
    Settings {
        name: Some("0".into()),
        peers: Some("0=a:7401,1=b:7401,2=c:7401".into()),
        data_dir: Some("/data".into()),
        insecure: true,
        ..Settings::default()
    }
}

fn config(raw: Settings) -> ServeConfig {
    ServeConfig::new(raw, &Machine::default()).unwrap()
}

/// The required settings of a pod.
fn pod() -> Settings {
    Settings {
        peer_template: Some("larder-{name}.larder-headless.ns.svc.cluster.local.:7401".into()),
        data_dir: Some("/data".into()),
        seeds: Some("0,1,2".into()),
        insecure: true,
        ..Settings::default()
    }
}

/// The flags of `larder serve`.
fn given(flags: &[&str]) -> Given {
    let command = Given::augment_args(Command::new("serve")).no_binary_name(true);
    Given::from_arg_matches(&command.get_matches_from(flags)).unwrap()
}

fn machine(hostname: &str) -> Machine {
    Machine { hostname: hostname.into(), ..Machine::default() }
}

fn refused_pod(hostname: &str, change: impl FnOnce(&mut Settings)) -> String {
    let mut raw = pod();
    change(&mut raw);
    sentence(ServeConfig::new(raw, &machine(hostname)))
}

fn refused(change: impl FnOnce(&mut Settings)) -> String {
    let mut raw = raw();
    change(&mut raw);
    sentence(ServeConfig::new(raw, &Machine::default()))
}

#[test]
fn minimal_settings_get_the_defaults() {
    let config = config(raw());
    assert_eq!(config.client_addr.to_string(), "0.0.0.0:7400");
    assert_eq!(config.peer_addr.to_string(), "0.0.0.0:7401");
    assert_eq!(config.http_addr.to_string(), "0.0.0.0:7402");
    assert_eq!(config.redis_addr.unwrap().to_string(), "0.0.0.0:6379");
    assert!(config.settings.redis_scripts, "libraries lock and limit with scripts of their own");
    assert_eq!(config.advertised_client(), "a:7400");
    assert_eq!((config.memory_limit_bytes, config.log_format), (None, LogFormat::Text));
    assert_eq!(config.seeds().unwrap(), ["0", "1", "2"]);
    assert_eq!((config.on_majority_lost, config.statefulset), (OnMajorityLost::Wait, None));
    let Settings { heartbeat_ms, election_timeout_min_ms, election_timeout_max_ms, .. } =
        config.settings;
    assert_eq!((heartbeat_ms, election_timeout_min_ms, election_timeout_max_ms), (100, 500, 700));
    let Settings { snapshot_log_bytes, history_bytes, history_days, .. } = config.settings;
    assert_eq!((snapshot_log_bytes.0, history_bytes.0, history_days), (64 << 20, 16 << 20, 30));
    let Settings { log_level, max_voters, ephemeral, scale_file, .. } = config.settings;
    assert_eq!((log_level.as_str(), max_voters, ephemeral, scale_file), ("info", 5, false, None));
}

#[test]
fn a_later_source_wins_and_an_earlier_one_fills_in() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("larder.toml");
    let text = "name = 1\ninsecure = true\nheartbeat_ms = 50\nmemory_limit = \"512Mi\"\n\
                snapshot_log_bytes = 2097152\nephemeral = true\n\
                [peers]\n0 = \"a:1\"\n1 = \"b:2\"\n2 = \"c:3\"\n";
    fs::write(&file, text).unwrap();
    let client = "--advertise-client=[2001:db8::1]:7400";
    let file = file.to_str().unwrap();
    let flags = ["--name=2", "--data-dir=/d", "--ephemeral=false", client, "--config", file];
    let config = config(given(&flags).settings().unwrap());
    assert_eq!((config.name.as_str(), config.settings.heartbeat_ms), ("2", 50));
    assert_eq!(config.memory_limit_bytes, Some(512 << 20));
    assert_eq!(config.settings.snapshot_log_bytes, ByteSize(2 << 20));
    assert!(!config.settings.ephemeral);
    assert_eq!(config.discovery.place("1").unwrap().to_string(), "b:2");
    assert_eq!(config.advertised_client(), "[2001:db8::1]:7400");
}

#[test]
fn a_file_can_have_every_key() {
    let all = "name='0'\npeers='0=a:1'\npeer_template='{name}:1'\nseeds='0'\nscale_file='s'\n\
               statefulset='n/l'\nmax_voters=3\n\
               data_dir='d'\nephemeral=true\non_majority_lost='recover'\n\
               client_addr='127.0.0.1:1'\npeer_addr='127.0.0.1:2'\n\
               http_addr='127.0.0.1:3'\nredis_addr='none'\nredis_scripts=false\n\
               redis_cluster_addr='6380'\n\
               redis_consistency='lease'\n\
               advertise_client='h:1'\n\
               keys_dir='k'\nkeys_secret='n/k'\ntls_name='cache'\naccess_file='a'\n\
               plaintext='clients'\ninsecure=false\nlog_level='warn'\n\
               log_format='json'\n\
               memory_limit='1Gi'\ndisk_limit='2Gi'\nsnapshot_log_bytes='8Mi'\nhistory_bytes='4Mi'\n\
               history_days=7\nheartbeat_ms=10\nelection_timeout_min_ms=100\n\
               election_timeout_max_ms=200\nretire_after_ms=5\nupgrade_hold='7days'\n";
    let raw = Settings::from_toml(all, "f").unwrap();
    // The one or the other.
    let config = config(Settings { peer_template: None, ..raw });
    assert_eq!(config.advertised(6380).to_string(), "h:6380");
    let Settings { max_voters, ephemeral, retire_after_ms, .. } = config.settings;
    assert_eq!((max_voters, ephemeral, retire_after_ms), (3, true, 5));
    assert_eq!(config.on_majority_lost, OnMajorityLost::Recover);
    assert_eq!(
        (config.statefulset.unwrap().name.as_str(), config.settings.scale_file),
        ("l", Some("s".into()))
    );
    assert_eq!((config.log_format, config.http_addr.port()), (LogFormat::Json, 3));
    assert_eq!((config.redis_addr, config.settings.redis_scripts), (None, false));
    assert_eq!(config.redis_cluster_addr.unwrap().to_string(), "127.0.0.1:6380");
    assert_eq!(config.redis_consistency, Consistency::Lease);
    assert_eq!(
        (config.settings.keys_dir, config.plaintext),
        (Some("k".into()), Plaintext::Clients)
    );
    assert_eq!(
        (config.keys_secret.unwrap().name.as_str(), config.tls_name.as_str()),
        ("k", "cache")
    );
}

#[test]
fn a_setting_has_one_name() {
    let flags = Given::augment_args(Command::new("serve"));
    let mut keys = Vec::new();
    for flag in flags.get_arguments() {
        let key = flag.get_id().as_str();
        assert_eq!(flag.get_long().unwrap(), key.replace('_', "-"));
        assert_eq!(
            flag.get_env().unwrap().to_str().unwrap(),
            format!("LARDER_{}", key.to_uppercase())
        );
        keys.push(key);
    }
    // Those of the file itself, of the pod, of the service and of tests are only flags. Those of
    // the keys are flags of every command.
    keys.retain(|key| {
        !["config", "pod_ips", "bootstrap_record", "routes_off", "plant", "threshold_seed"]
            .contains(key)
    });
    let of_a_file = Settings::keys().iter().copied();
    let known: Vec<_> = of_a_file.filter(|key| !["keys_dir", "tls_name"].contains(key)).collect();
    assert_eq!(keys, known);
}

#[test]
fn a_pod_listens_on_the_kinds_of_addresses_that_it_has() {
    for (ips, expected) in [
        (None, "0.0.0.0"),
        (Some("10.0.0.1"), "0.0.0.0"),
        (Some("fd00::1"), "[::]"),
        (Some("10.0.0.1,fd00::1"), "[::]"),
    ] {
        let config = config(Settings { pod_ips: ips.map(str::to_owned), ..raw() });
        let redis = config.redis_addr.unwrap();
        let ports = [config.client_addr, config.peer_addr, config.http_addr, redis];
        let wanted = [7400, 7401, 7402, 6379].map(|port| format!("{expected}:{port}"));
        assert_eq!(ports.map(|address| address.to_string()), wanted, "{ips:?}");
    }
}

#[test]
fn a_port_that_others_reach_needs_keys() {
    let open = || Settings { insecure: false, ..raw() };
    let refused = sentence(ServeConfig::new(open(), &Machine::default()));
    assert!(refused.starts_with("client_addr = 0.0.0.0:7400 can be reached"), "{refused}");
    config(Settings { keys_dir: Some("/keys".into()), ..open() });
    let roles = Settings { access_file: Some("roles.toml".into()), ..raw() };
    assert!(sentence(ServeConfig::new(roles, &Machine::default())).contains("without keys_dir"));
    let secret = Settings { keys_secret: Some("n/k".into()), ..raw() };
    assert!(sentence(ServeConfig::new(secret, &Machine::default())).contains("without keys_dir"));
    config(Settings {
        client_addr: Some("127.0.0.1:7400".into()),
        peer_addr: Some("[::1]:7401".into()),
        ..open()
    });
}

#[test]
fn an_unknown_key_error_suggests_the_nearest_key() {
    let sentence = sentence(Settings::from_toml("hartbeat_ms = 5", "/etc/larder.toml"));
    assert_eq!(
        sentence,
        "/etc/larder.toml: unknown key `hartbeat_ms`; did you mean `heartbeat_ms`?"
    );
}

#[test]
fn an_invalid_file_error_names_the_line() {
    for (text, part) in [
        ("name = ", "larder.toml:"),
        ("heartbeat_ms = \"fast\"", "heartbeat_ms"),
        ("heartbeat_ms = -1", "heartbeat_ms"),
        ("memory_limit = \"lots\"", "512Mi"),
        ("peers = 7", "name=host:port"),
    ] {
        let sentence = sentence(Settings::from_toml(text, "larder.toml"));
        assert!(sentence.contains(part), "{text}: {sentence}");
    }
    let unreadable = Settings::from_file(Path::new("/nowhere/larder.toml")).unwrap_err();
    assert!(matches!(&unreadable, Error::Unavailable(why) if why.contains("/nowhere/larder.toml")));
}

#[test]
fn an_invalid_value_error_names_the_key_the_value_and_the_range() {
    let cases: [(String, &[&str]); 19] = [
        (refused(|r| r.name = None), &["name is missing", "--name", "LARDER_NAME"]),
        (refused(|r| r.data_dir = None), &["data_dir is missing", "--data-dir", "LARDER_DATA_DIR"]),
        (refused(|r| r.name = Some("7".into())), &["peers", "node 7", "0, 1, 2"]),
        (
            refused(|r| r.peers = None),
            &["peers is missing", "--peers", "LARDER_PEERS", "peer_template"],
        ),
        (
            refused(|r| r.client_addr = Some("localhost".into())),
            &["client_addr = \"localhost\"", "0.0.0.0:7400"],
        ),
        (
            refused(|r| r.http_addr = Some("0.0.0.0:7400".into())),
            &["http_addr = 0.0.0.0:7400", "client_addr has the same address"],
        ),
        (
            refused(|r| r.advertise_client = Some("a".into())),
            &["advertise_client", "\"a\"", "host:port"],
        ),
        (refused(|r| r.log_level = "loud".into()), &["log_level", "\"loud\"", "info"]),
        (refused(|r| r.log_format = "xml".into()), &["log_format", "\"xml\"", "text or json"]),
        (refused(|r| r.memory_limit = Some(ByteSize(5))), &["memory_limit = 5", "128Mi"]),
        (refused(|r| r.disk_limit = Some(ByteSize(5))), &["disk_limit = 5", "32Mi"]),
        (refused(|r| r.snapshot_log_bytes = ByteSize(5)), &["snapshot_log_bytes = 5", "1Mi"]),
        (refused(|r| r.history_bytes = ByteSize(5)), &["history_bytes = 5", "3Mi"]),
        (refused(|r| r.max_connections = 1), &["max_connections = 1", "128"]),
        (refused(|r| r.max_watches = 1), &["max_watches = 1", "128"]),
        (refused(|r| r.history_days = 0), &["history_days = 0", "3650"]),
        (refused(|r| r.heartbeat_ms = 0), &["heartbeat_ms = 0", "1 to"]),
        (refused(|r| r.heartbeat_ms = 200), &["election_timeout_min_ms = 500", "600 or more"]),
        (refused(|r| r.election_timeout_max_ms = 500), &["election_timeout_max_ms = 500", "above"]),
    ];
    for (sentence, parts) in cases {
        for part in parts {
            assert!(sentence.contains(part), "{part:?} is not in: {sentence}");
        }
    }
}

#[test]
fn the_default_port_for_redis_may_be_taken_by_another_one() {
    let taken = |redis_addr: Option<&str>| Settings {
        client_addr: Some("0.0.0.0:6379".into()),
        redis_addr: redis_addr.map(Into::into),
        ..raw()
    };
    assert!(config(taken(None)).redis_is_optional);
    let refused = sentence(ServeConfig::new(taken(Some("0.0.0.0:6379")), &Machine::default()));
    assert!(refused.contains("client_addr has the same address"), "{refused}");
}

#[test]
fn the_port_for_redis_cluster_is_open_only_if_it_is_set() {
    let with =
        |address: Option<&str>| Settings { redis_cluster_addr: address.map(Into::into), ..raw() };
    assert_eq!(config(with(None)).redis_cluster_addr, None);
    assert_eq!(config(with(Some("none"))).redis_cluster_addr, None);
    for (wrong, why) in [("0.0.0.0:7401", "peer_addr has the same"), ("six", "0.0.0.0:6380")] {
        let refused = sentence(ServeConfig::new(with(Some(wrong)), &Machine::default()));
        assert!(refused.contains("redis_cluster_addr") && refused.contains(why), "{refused}");
    }
}

#[test]
fn a_pod_takes_its_name_from_its_hostname() {
    let config = ServeConfig::new(pod(), &machine("larder-7")).unwrap();
    assert_eq!(config.name, "7");
    assert_eq!(config.advertised_client(), "larder-7.larder-headless.ns.svc.cluster.local:7400");
    assert_eq!(config.domain().unwrap(), "larder-headless.ns.svc.cluster.local");
    for host in ["10.0.0.1:7400", "node-a:7400", "node.local:7400", "[::1]:7400"] {
        let settings = Settings { advertise_client: Some(host.into()), ..pod() };
        let config = ServeConfig::new(settings, &machine("larder-7")).unwrap();
        assert_eq!(config.domain(), None, "{host}");
    }
    assert_eq!(config.seeds().unwrap(), ["0", "1", "2"]);
    let named = Settings { name: Some("3".into()), ..pod() };
    assert_eq!(ServeConfig::new(named, &machine("larder-7")).unwrap().name, "3");
    let node = Settings {
        name: Some("node-a.example".into()),
        peer_template: Some("{name}:7401".into()),
        seeds: Some("node-b".into()),
        ..pod()
    };
    let node = ServeConfig::new(node, &machine("larder-xyz")).unwrap();
    assert_eq!(node.advertised_client(), "node-a.example:7400");
    assert_eq!(node.seeds().unwrap(), ["node-b"]);
}

#[test]
fn missing_or_conflicting_pod_settings_are_errors() {
    let cases: [(String, &[&str]); 6] = [
        (refused_pod("larder", |_| ()), &["name", "hostname \"larder\"", "--name"]),
        (refused_pod("a-0", |r| r.name = Some("A".into())), &["name", "\"A\"", "a-z"]),
        (
            refused_pod("a-0", |r| r.peers = Some("0=a:1".into())),
            &["peers and peer_template", "LARDER_PEERS"],
        ),
        (
            refused_pod("a-0", |r| r.peer_template = Some("a:1".into())),
            &["peer_template", "no {name}"],
        ),
        (
            refused_pod("a-0", |r| r.seeds = None),
            &["seeds is missing", "--seeds", "LARDER_SEEDS", "--scale-file"],
        ),
        (
            refused_pod("a-0", |r| r.name = Some("a".repeat(253))),
            &["peer_template", "too long for a DNS name"],
        ),
    ];
    for (sentence, parts) in cases {
        for part in parts {
            assert!(sentence.contains(part), "{part:?} is not in: {sentence}");
        }
    }
}

#[test]
fn invalid_membership_settings_are_errors() {
    for bad in [0, 2, 4, 10, 11] {
        let sentence = refused(|r| r.max_voters = bad);
        assert!(
            sentence.starts_with(&format!("max_voters = {bad}: give an odd number from 1 to 9")),
            "{sentence}"
        );
    }
    let cases: [(String, &[&str]); 7] = [
        (refused(|r| r.seeds = Some("0,1".into())), &["seeds", "2 seeds", "1 or 3"]),
        (refused(|r| r.seeds = Some("0,1,2,3".into())), &["seeds", "4 seeds", "1 or 3"]),
        (refused(|r| r.seeds = Some("0,1,1".into())), &["seeds", "seed 1 is named twice"]),
        (
            refused(|r| r.seeds = Some("0,1,7".into())),
            &["seeds", "seed 7 is not in the list of peers", "0, 1, 2"],
        ),
        (
            refused(|r| r.statefulset = Some("larder".into())),
            &["statefulset", "\"larder\"", "NAMESPACE/NAME"],
        ),
        (
            refused(|r| r.on_majority_lost = "hope".into()),
            &["on_majority_lost", "\"hope\"", "wait or recover"],
        ),
        (
            refused(|r| r.on_majority_lost = "recover".into()),
            &["on_majority_lost", "requires ephemeral"],
        ),
    ];
    for (sentence, parts) in cases {
        for part in parts {
            assert!(sentence.contains(part), "{part:?} is not in: {sentence}");
        }
    }
}

#[test]
fn the_seeds_come_from_the_scale_file_unless_listed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("scale.toml");
    let from_file = config(Settings { scale_file: Some(path.clone()), ..raw() });
    assert!(sentence(from_file.seeds()).contains("scale.toml cannot be read"));
    for (seeds, list) in [(vec!["0"], "0"), (vec!["2", "1", "0"], "2,1,0")] {
        fs::write(&path, format!("seeds = \"{list}\"\nreplicas = 3\n")).unwrap();
        assert_eq!(from_file.seeds().unwrap(), seeds);
        assert_eq!(from_file.wanted_replicas(), Some(3));
    }
    fs::write(&path, "seeds = \"7\"").unwrap();
    assert_eq!((from_file.wanted_replicas(), config(raw()).wanted_replicas()), (None, None));
    assert!(sentence(from_file.seeds()).contains("seed 7 is not in the list of peers"));
    let listed = Settings { scale_file: Some(path), seeds: Some("1".into()), ..raw() };
    assert_eq!(config(listed).seeds().unwrap(), ["1"]);
}

#[test]
fn the_memory_limit_is_at_most_the_machines() {
    let machine = Machine { memory_limit_bytes: Some(256 << 20), ..Machine::default() };
    let limit = |raw| ServeConfig::new(raw, &machine).unwrap().memory_limit_bytes;
    assert_eq!(limit(raw()), Some(256 << 20));
    let given = |bytes| limit(Settings { memory_limit: Some(ByteSize(bytes)), ..raw() }).unwrap();
    let rounded = (256 << 20) + 2560;
    assert_eq!([200 << 20, rounded, 257 << 20].map(given), [200 << 20, rounded, 256 << 20]);
}

#[test]
fn times_need_a_unit() {
    let hold = |text: &str| Settings::from_toml(text, "f").map(|settings| settings.upgrade_hold.0);
    let hours = |hours: u64| Ok(Duration::from_secs(hours * 3600));
    assert_eq!(hold(""), hours(24));
    assert_eq!(hold("upgrade_hold = \"7days\""), hours(7 * 24));
    assert_eq!(hold("upgrade_hold = 0"), hours(0));
    for bad in ["5", "\"5\"", "\"soon\"", "\"\"", "\"-1h\""] {
        let said = sentence(hold(&format!("upgrade_hold = {bad}")));
        assert!(said.contains("24h"), "{bad}: {said}");
    }
}

#[test]
fn byte_sizes_accept_unambiguous_units() {
    for (text, bytes) in [
        ("0", 0),
        ("1024", 1024),
        ("512Mi", 512 << 20),
        ("1Gi", 1 << 30),
        ("2 Ki", 2048),
        ("64MiB", 64 << 20),
        ("3M", 3_000_000),
        ("512MB", 512_000_000),
        ("8KB", 8000),
        ("8kB", 8000),
        ("5B", 5),
        ("1.5GiB", 3 << 29),
        ("0.1 Ki", 102),
    ] {
        assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
    }
    for bad in [
        "",
        "Mi",
        "-1",
        "1.5",
        "1.Gi",
        ".5Gi",
        "1.+5Gi",
        "1mi",
        "5BB",
        "18446744073709551615Ki",
        "1 2",
        "é",
    ] {
        assert!(sentence(bad.parse::<ByteSize>()).contains("512Mi"), "{bad}");
    }
}

/// Settings in the packages' file whose lines are examples, because they have no default.
const EXAMPLES: [&str; 15] = [
    "peer_template",
    "seeds",
    "scale_file",
    "statefulset",
    "disk_limit",
    "memory_limit",
    "access_file",
    "redis_addr",
    "redis_cluster_addr",
    "advertise_client",
    "keys_secret",
    "shards",
    "active_shards",
    "keyspaces",
    "spread_keyspaces",
];

#[test]
fn the_file_of_the_packages_has_every_setting_with_its_default() {
    let file = include_str!("../../packages/larder.toml");
    let is_setting = |line: &&str| line.starts_with(|first: char| first.is_ascii_lowercase());
    let lines = file.lines().map(|line| line.strip_prefix('#').unwrap_or(line)).filter(is_setting);
    let key = |line: &str| line.split(' ').next().unwrap_or_default().to_owned();
    let mut listed: Vec<_> = lines.clone().map(key).collect();
    let mut known = Settings::keys().to_vec();
    listed.sort();
    known.sort();
    assert_eq!(listed, known, "packages/larder.toml must have each setting once");

    let read = |text: &str| Settings::from_toml(text, "larder.toml").unwrap();
    read(&lines.clone().collect::<Vec<_>>().join("\n"));
    let defaults = lines.filter(|line| !EXAMPLES.contains(&key(line).as_str()));
    let commented = read(&defaults.collect::<Vec<_>>().join("\n"));
    let mut shipped = read(file);
    assert_eq!((&shipped.name, &shipped.peers), (&None, &None), "the operator must choose them");
    (shipped.name, shipped.peers) = (commented.name.clone(), commented.peers.clone());
    let validated = |settings: Settings| {
        let mut config = config(settings);
        // The validated settings have the defaults of these.
        let given = &mut config.settings;
        (given.client_addr, given.peer_addr, given.http_addr) = (None, None, None);
        given.tls_name = None;
        config
    };
    assert_eq!(validated(shipped), validated(commented), "a commented line is not the default");
}
