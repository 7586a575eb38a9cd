//! MONITOR, SLOWLOG and the statistics of commands.

use super::{node::Node, redis::Client};

/// The lines of MONITOR up to the marker of [`Client::reply`], without their times and addresses.
async fn shown(monitor: &mut Client) -> Vec<String> {
    use tokio::io::{AsyncBufReadExt, BufReader};
    let (mut lines, mut shown) = (BufReader::new(&mut monitor.0).lines(), Vec::new());
    loop {
        let line = lines.next_line().await.unwrap().unwrap();
        let (from, words) = line.split_once("] ").unwrap();
        if words.starts_with(r#""ECHO" "end"#) {
            return shown;
        }
        let from = if from.ends_with("lua") { "lua: " } else { "" };
        shown.push(format!("{from}{}", words.replace('"', "")));
    }
}

#[tokio::test]
async fn monitor_shows_the_commands_of_transactions_and_scripts() {
    let server = Node::start().await;
    let (mut monitor, mut client) = (Client::new(&server).await, Client::new(&server).await);
    monitor.ask("MONITOR", "+OK").await;
    client.ask("MULTI\r\nSET a 1\r\nINCR a\r\nEXEC", "+OK\n+QUEUED\n+QUEUED\n*2\n+OK\n:2").await;
    client.ask("MULTI\r\nSET never 1\r\nDISCARD", "+OK\n+QUEUED\n+OK").await;
    client.ask("EVAL \"return redis.call('incr', 'a')\" 0", ":3").await;
    client.reply("CONFIG SET masterauth secret").await;
    let script = "EVAL return redis.call('incr', 'a') 0";
    let expected = [
        "MULTI",
        "SET a 1",
        "INCR a",
        "EXEC",
        "MULTI",
        "DISCARD",
        script,
        "lua: incr a",
        "CONFIG SET (redacted)",
    ];
    assert_eq!(shown(&mut monitor).await, expected);
    server.stop().await;
}

#[tokio::test]
async fn each_reply_counts_for_its_own_command() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    // One pipeline, with commands that take every way through a connection.
    let commands = "SET s text,INCR s,GET s,GET,NOSUCH,XADD x * f v,XADD s * f v,GET s,CLIENT ID,\
                    MULTI,GET s,EXEC,BLPOP s 1,LPUSH l a,BLPOP l 1,PUBLISH c m,INCR s,GET s";
    client.reply(&commands.replace(',', "\r\n")).await;
    let info = client.reply("INFO commandstats").await;
    for (name, calls, rejected, failed) in [
        ("set", 1, 0, 0),
        ("get", 4, 1, 0),
        ("incr", 2, 0, 2),
        ("xadd", 2, 0, 1),
        ("client|id", 1, 0, 0),
        ("exec", 1, 0, 0),
        ("blpop", 2, 0, 1),
        ("publish", 1, 0, 0),
    ] {
        let begin = format!("cmdstat_{name}:calls={calls},usec=");
        let end = format!("rejected_calls={rejected},failed_calls={failed}");
        assert!(
            info.lines().any(|it| it.starts_with(&begin) && it.ends_with(&end)),
            "{name}: {info}"
        );
    }
    assert!(!client.reply("INFO").await.contains("cmdstat_"));
    client.ask("CONFIG RESETSTAT", "+OK").await;
    assert!(!client.reply("INFO everything").await.contains("cmdstat_get"));
    server.stop().await;
}

#[tokio::test]
async fn the_slow_log_has_slow_commands_but_no_waits_and_no_credentials() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.ask("CONFIG SET slowlog-log-slower-than 200000", "+OK").await;
    client.ask("BLPOP nothing 0.3", "*-1").await;
    // The script needs little CPU time, so that it meets its deadline on a busy host too.
    client.ask("CONFIG SET slowlog-log-slower-than 8000", "+OK").await;
    let busy = "local begun = os.clock() while os.clock() < begun + 0.01 do end";
    client.ask(&format!("EVAL \"{busy}\" 0"), "$-1").await;
    let log = client.reply("SLOWLOG GET").await;
    assert!(log.contains(busy) && !log.contains("BLPOP"), "{log}");

    client.ask("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 3", "+OK").await;
    for command in ["AUTH secret", "CONFIG SET requirepass secret", "ACL SETUSER me >secret"] {
        client.reply(command).await;
        assert!(!client.reply("SLOWLOG GET -1").await.contains("secret"), "{command}");
    }
    client.ask(&format!("RPUSH l {}{}", "x".repeat(130), " e".repeat(39)), ":40").await;
    let log = client.reply("SLOWLOG GET -1").await;
    assert!(log.starts_with("*3\r\n*6\r\n") && !log.contains("secret"), "{log}");
    assert!(
        log.contains("x... (2 more bytes)") && log.contains("... (11 more arguments)"),
        "{log}"
    );
    client.ask("CONFIG SET slowlog-log-slower-than -1", "+OK").await;
    client.ask("SLOWLOG RESET\r\nSLOWLOG LEN", "+OK\n:0").await;
    server.stop().await;
}
