//! Measures the rows of `families.txt`: each family of commands, gRPC and the bulk commands, on
//! small and large inputs. The table begins with the row in which Larder's CPU time is worst.

use std::{path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use larder::{
    bench::{Mode, WorkloadKind},
    table::{Style, Table},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    commands::{Commands, Link, repeat},
    files::write,
    measure::{self, Pace},
    process, ratio,
    rows::{Protocol, Row},
    system::{Programs, Running, System, Systems},
};

const ROWS: &str = include_str!("families.txt");

/// The time in which replicas finish the work of a bulk command.
const SETTLE: Duration = Duration::from_millis(300);

/// The most characters of a row in the table.
const SHOWN_CHARS: usize = 80;

/// The figures of one row: for Larder, and for the other system.
struct Timed {
    cpu_us: [f64; 2],
    ops_per_s: [f64; 2],
    commands_per_sync: Option<f64>,
    errors: u64,
}

/// The systems, and what the rows of a section need.
struct Bench<'a> {
    systems: Systems,
    programs: &'a Programs,
    state: &'a Path,
    pace: Pace,
    /// The system that Larder is compared with.
    peer: System,
    /// The templates that have written the section's keys, each with its count.
    fills: Vec<(&'static str, u64)>,
    listeners: JoinSet<()>,
}

/// Measures the rows that contain `word`, or whose section's name does. Prints the table, and
/// writes it to `out`. Fails afterwards if a command has failed.
pub(crate) async fn measure(
    programs: &Programs,
    state: &Path,
    out: &Path,
    pace: Pace,
    word: &str,
) -> Result<()> {
    ensure!(programs.valkey.is_some(), "the group families requires Valkey; see --help");
    let before = programs.before.as_ref().map(|_| System::Before);
    let wanted: Vec<_> = [System::Larder, System::Valkey].into_iter().chain(before).collect();
    let systems = Systems::start(&wanted, programs, state, None).await?;
    let (peer, fills, listeners) = (before.unwrap_or(System::Valkey), Vec::new(), JoinSet::new());
    let mut bench = Bench { systems, programs, state, pace, peer, fills, listeners };
    let mut all = Vec::new();
    for section in ROWS.split("\n= ").skip(1).filter(|section| section.contains(word)) {
        let (name, lines) = section.split_once('\n').context("a section has no rows")?;
        bench.clear().await?;
        for line in lines.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (kind, rest) = line.split_once(' ').with_context(|| format!("{line}: no row"))?;
            let (count, text) = rest.trim_start().split_once(' ').unwrap_or_default();
            let is_chosen = name.contains(word) || line.contains(word);
            if is_chosen || matches!(kind, "fill" | "listen") {
                eprintln!("{name}: {line:.SHOWN_CHARS$}");
                let timed = bench.run(name, kind, count, text.trim_start()).await;
                all.extend(timed.context(line)?.map(|timed| (name, count, text.trim(), timed)));
            }
        }
    }
    ensure!(!all.is_empty(), "no row of benches/compare/families.txt contains {word:?}");
    let over = |[larder, other]: [f64; 2]| larder / other;
    all.sort_by(|(.., one), (.., next)| over(next.cpu_us).total_cmp(&over(one.cpu_us)));
    let other = format!("{peer}'s");
    let columns = [
        "section",
        "row",
        "clients",
        "CPU µs",
        &other,
        "CPU ratio",
        "rate ratio",
        "per sync",
        "errors",
    ];
    let mut table = Table::new(Style::Markdown, &columns, &columns[2..]);
    for (name, clients, text, timed) in &all {
        table.add_row([
            name.to_string(),
            format!("`{text:.SHOWN_CHARS$}`"),
            clients.to_string(),
            format!("{:.1}", timed.cpu_us[0]),
            format!("{:.1}", timed.cpu_us[1]),
            format!("{:.1}", over(timed.cpu_us)),
            format!("{:.2}", over(timed.ops_per_s)),
            timed.commands_per_sync.map_or_else(String::new, |commands| format!("{commands:.1}")),
            timed.errors.to_string(),
        ]);
    }
    println!("{table}");
    write(&out.join("families.md"), &format!("{table}\n"))?;
    ensure!(all.iter().all(|(.., timed)| timed.errors == 0), "commands have failed; see the table");
    Ok(())
}

impl Bench<'_> {
    /// Begins a section.
    async fn clear(&mut self) -> Result<()> {
        (self.fills, self.listeners) = Default::default();
        for running in &self.systems.running {
            at_leader(running, "FLUSHALL", 1).await?;
        }
        Ok(())
    }

    /// Runs a line of a section, and returns its figures if it is a row.
    async fn run(
        &mut self,
        section: &str,
        kind: &str,
        count: &str,
        text: &'static str,
    ) -> Result<Option<Timed>> {
        match kind {
            "read" => return self.load(section, WorkloadKind::Get, count, text).await.map(Some),
            "write" => return self.load(section, WorkloadKind::Set, count, text).await.map(Some),
            "export" | "import" => return self.bulk(kind == "import", text).await.map(Some),
            "fill" => self.fills.push((text, count.parse()?)),
            "listen" => {}
            _ => bail!("{kind} is no kind of line"),
        }
        for running in &self.systems.running {
            if kind == "fill" {
                at_leader(running, text, count.parse()?).await?;
                continue;
            }
            for _ in 0..count.parse::<u32>()? {
                if let Link::Redis { mut connection, .. } = at_leader(running, text, 1).await? {
                    self.listeners
                        .spawn(async move { while connection.reply(|_| ()).await.is_ok() {} });
                }
            }
        }
        Ok(None)
    }

    /// Measures a row of clients, which are given as `16`, or with a pipeline as `16x32`.
    async fn load(
        &self,
        section: &str,
        kind: WorkloadKind,
        clients: &str,
        text: &'static str,
    ) -> Result<Timed> {
        let (clients, depth) = clients.split_once('x').unwrap_or((clients, "1"));
        let protocol = if section == "gRPC" { Protocol::Calls } else { Protocol::Commands };
        let row = Row {
            name: text.to_owned(),
            larder: System::Larder,
            clients: clients.parse()?,
            clients_per_connection: 1,
            kind,
            mode: Mode::Batch { operations: depth.parse()? },
            protocol: protocol(Commands::of(text)),
            peers: vec![self.peer],
            at_all_nodes: false,
        };
        let measured =
            measure::measure(&self.systems, &row, self.pace, 0..self.pace.rounds).await?;
        let both =
            |figure| [System::Larder, self.peer].map(|system| measured.median(system, figure));
        Ok(Timed {
            cpu_us: both(|slice| slice.cpu.nodes_us),
            ops_per_s: both(|slice| slice.ops_per_s),
            commands_per_sync: measured.commands_per_sync.filter(|_| kind == WorkloadKind::Set),
            errors: measured.slices.iter().map(|slice| slice.errors).sum(),
        })
    }

    /// Measures a shell command, whose CPU time counts too. An import begins without keys.
    async fn bulk(&self, imports: bool, shell: &str) -> Result<Timed> {
        let (mut cpu_us, mut ops_per_s) = <([Vec<f64>; 2], [Vec<f64>; 2])>::default();
        for _ in 0..self.pace.rounds {
            for (side, system) in [System::Larder, self.peer].into_iter().enumerate() {
                let running = self.systems.get(system).context("the system runs")?;
                if imports {
                    at_leader(running, "FLUSHALL SYNC", 1).await?;
                    sleep(SETTLE).await;
                }
                let cpu = || {
                    let nodes = running.nodes.iter().map(|node| process::cpu(node.pid));
                    nodes.sum::<Duration>() + process::children_cpu(std::process::id())
                };
                let (before, begun) = (cpu(), Instant::now());
                self.run_bulk(running, imports, shell).await?;
                ops_per_s[side].push(1.0 / begun.elapsed().as_secs_f64());
                sleep(SETTLE).await;
                cpu_us[side].push((cpu() - before).as_secs_f64() * 1e6);
            }
        }
        let median = |mut values: Vec<f64>| {
            values.sort_by(f64::total_cmp);
            ratio::median(&values).unwrap_or(f64::NAN)
        };
        let (cpu_us, ops_per_s) = (cpu_us.map(median), ops_per_s.map(median));
        Ok(Timed { cpu_us, ops_per_s, commands_per_sync: None, errors: 0 })
    }

    /// Valkey saves its keys in place of an export, and gets the fills again in place of an import.
    async fn run_bulk(&self, running: &Running, imports: bool, shell: &str) -> Result<()> {
        if running.system == System::Valkey {
            for (text, count) in if imports { &self.fills[..] } else { &[("SAVE", 1)] } {
                at_leader(running, text, *count).await?;
            }
            return Ok(());
        }
        let before = self.programs.before.as_ref().filter(|_| running.system == System::Before);
        let valkey = self.systems.get(System::Valkey).context("Valkey runs")?;
        let output = Command::new("sh")
            .args(["-c", shell])
            .current_dir(self.state)
            .env_clear()
            .env("LARDER", std::path::absolute(before.unwrap_or(&self.programs.larder))?)
            .env("LARDER_ENDPOINTS", running.client(running.leader().await?))
            .env("VALKEY", format!("redis://{}", valkey.redis(0)))
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

async fn at_leader(running: &Running, text: &str, count: u64) -> Result<Link> {
    repeat(&running.redis(running.leader().await?), text, count).await
}
