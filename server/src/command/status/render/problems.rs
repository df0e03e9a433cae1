//! Renders the problems of the cluster and their remedies, as the web console also shows them.

use treering_cli::base::text::escape_message;
use treering_client::proto::StatusResponse;
use treering_status::diagnosis::diagnose;

/// Returns a paragraph for each problem.
pub(super) fn problems(status: &StatusResponse) -> String {
    let mut lines = Vec::new();
    for problem in diagnose(status) {
        lines.extend([String::new(), format!("{}.", problem.title)]);
        lines.extend(problem.effects.iter().map(|effect| format!("  {effect}")));
        for remedy in &problem.remedies {
            lines.extend([format!("  {}:", remedy.purpose), format!("    {}", remedy.command)]);
        }
    }
    lines.iter().map(|line| escape_message(line) + "\n").collect()
}
