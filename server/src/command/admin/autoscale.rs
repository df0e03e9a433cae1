//! `treering autoscale`: configures the autoscaler and explains its decisions.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use treering_cli::base::duration::parse_seconds;
use treering_cli::base::exit::Result;
use treering_cli::base::text::escape_message;
use treering_cli::connection::Target;
use treering_cli::connection::target::call;
use treering_client::proto::autoscale_client::AutoscaleClient;
use treering_client::proto::autoscale_settings::Mode;
use treering_client::proto::{AutoscaleSettings, AutoscaleStatus, GetAutoscaleRequest};

#[derive(Args, Debug)]
pub(crate) struct AutoscaleCommand {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the settings, the step in progress and the last decisions with their numbers
    Status,
    /// Add and remove nodes as the load changes
    On(Flags),
    /// Record decisions without acting on them
    DryRun(Flags),
    /// Stop scaling. A drain is cancelled, and new machines without data are released
    Off,
    /// Change settings, and keep the mode
    #[command(arg_required_else_help = true)]
    Set(Flags),
}

#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Settings (omitted ones keep their values)")]
struct Flags {
    /// Fewest data nodes; the replication factors also apply [initially: 1]
    #[arg(long, value_name = "NODES")]
    min: Option<u32>,
    /// Most data nodes; required the first time
    #[arg(long, value_name = "NODES")]
    max: Option<u32>,
    /// Mean CPU utilization to aim for, from 10 to 90 [initially: 60]
    #[arg(long = "target", value_name = "PERCENT", value_parser = parse_percent)]
    target_percent: Option<u32>,
    /// How long the load must be too high before the cluster grows, such as 30s [initially: 2m]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    grow_delay: Option<u32>,
    /// How long the load must be low before the cluster shrinks [initially: 15m]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    shrink_delay: Option<u32>,
    /// How long a new node may take to join before its machine is released [initially: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    join_timeout: Option<u32>,
}

fn parse_percent(text: &str) -> std::result::Result<u32, &'static str> {
    text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| "use a whole percentage, such as 60")
}

impl AutoscaleCommand {
    pub(crate) async fn run(self) -> Result<()> {
        let AutoscaleCommand { target, verb } = self;
        let (mode, flags) = match verb.unwrap_or(Verb::Status) {
            Verb::Status => {
                let request = GetAutoscaleRequest {};
                let status = call!(target, Read, AutoscaleClient::new, get_autoscale(request))?;
                return print(&target, &status, &status_lines(&status));
            }
            Verb::On(flags) => (Mode::On, flags),
            Verb::DryRun(flags) => (Mode::DryRun, flags),
            Verb::Off => (Mode::Off, Flags::default()),
            Verb::Set(flags) => (Mode::Unspecified, flags),
        };
        let settings = AutoscaleSettings {
            mode: mode.into(),
            min_nodes: flags.min,
            max_nodes: flags.max,
            target_percent: flags.target_percent,
            grow_delay_s: flags.grow_delay,
            shrink_delay_s: flags.shrink_delay,
            join_timeout_s: flags.join_timeout,
        };
        let status = call!(target, Change, AutoscaleClient::new, configure_autoscale(settings))?;
        print(&target, &status, &settings_lines(&status))
    }
}

fn print(target: &Target, status: &AutoscaleStatus, lines: &[String]) -> Result<()> {
    let lines = lines.iter().map(|it| escape_message(it) + "\n");
    target.print(&to_json(status), String::from_iter(lines))
}

fn mode_name(settings: &AutoscaleSettings) -> &'static str {
    match settings.mode() {
        Mode::On => "on",
        Mode::DryRun => "dry-run",
        Mode::Off | Mode::Unspecified => "off",
    }
}

fn settings_lines(status: &AutoscaleStatus) -> Vec<String> {
    let settings = status.settings.unwrap_or_default();
    let max = settings.max_nodes.map_or("not set".to_owned(), |count| count.to_string());
    vec![
        format!("autoscaler   {}", mode_name(&settings)),
        format!(
            "data nodes   {} (minimum {}, maximum {max})",
            status.data_nodes,
            settings.min_nodes()
        ),
        format!("target       {}% CPU", settings.target_percent()),
        format!(
            "delays       grow {} s, shrink {} s, join timeout {} s",
            settings.grow_delay_s(),
            settings.shrink_delay_s(),
            settings.join_timeout_s()
        ),
        match status.leader {
            0 => "PROBLEM      no metadata leader responded, and only it can scale".to_owned(),
            leader => format!("provisioner  {} (on the leader, node {leader})", status.provisioner),
        },
    ]
}

fn status_lines(status: &AutoscaleStatus) -> Vec<String> {
    let mut lines = settings_lines(status);
    let step = status.step.as_ref().map_or("", |step| &step.text);
    let explanation = if status.explanation == step { "" } else { &status.explanation };
    let details = [("step", step), ("now", explanation), ("PROBLEM", &status.problem)];
    let details = details.into_iter().filter(|(_, text)| !text.is_empty());
    lines.extend(details.map(|(label, text)| format!("{label:<12} {text}")));
    if !status.history.is_empty() {
        lines.extend([String::new(), "history (UTC)".to_owned()]);
    }
    lines.extend(status.history.iter().map(|event| {
        let time = chrono::DateTime::from_timestamp((event.time_ms / 1000) as i64, 0);
        format!("{}  {:<10}  {}", time.unwrap_or_default().naive_utc(), event.kind, event.text)
    }));
    lines
}

fn to_json(status: &AutoscaleStatus) -> Value {
    let settings = status.settings.unwrap_or_default();
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let step = status.step.as_ref();
    let step = step.map(|it| json!({"phase": it.phase, "machines": it.machines, "text": it.text}));
    let history = status.history.iter();
    let history =
        history.map(|it| json!({"time_ms": it.time_ms, "kind": it.kind, "text": it.text}));
    json!({
        "mode": mode_name(&settings),
        "min_nodes": settings.min_nodes,
        "max_nodes": settings.max_nodes,
        "target_percent": settings.target_percent,
        "grow_delay_s": settings.grow_delay_s,
        "shrink_delay_s": settings.shrink_delay_s,
        "join_timeout_s": settings.join_timeout_s,
        "data_nodes": status.data_nodes,
        "leader": Some(status.leader).filter(|leader| *leader != 0),
        "provisioner": text(&status.provisioner),
        "step": step,
        "explanation": text(&status.explanation),
        "problem": text(&status.problem),
        "history": Vec::from_iter(history),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_a_unit() {
        assert_eq!(["30s", "15m", "2h", "1d"].map(parse_seconds), [30, 900, 7200, 86_400].map(Ok));
        for text in ["", "30", "1.5h", "5ms", "-1s", "99999999d"] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
    }
}
