//! `holdfast disconnect`: resets the connections that match a filter.

use std::{io::Write, process::ExitCode};

use admin::{AdminClient, DisconnectRequest, Disconnected};

use crate::{
    cli::DisconnectArgs,
    commands::{conns, node_socket, status},
    exit::Failure,
    output::{self, text},
};

/// Few enough that the summary and the first rows fit on a screen.
const TABLE_ROWS: usize = 20;

/// # Errors
/// Fails if the filter is invalid or missing, the node is unreachable, or the connections may still be open.
pub fn disconnect(args: &DisconnectArgs) -> anyhow::Result<ExitCode> {
    let filter = conns::validate_filter(&args.filter)?;
    if filter.trim().is_empty() && !args.all {
        let message = "missing filter: expected one such as `host 192.0.2.50`, or --all to end every connection";
        return Err(Failure::usage(message).into());
    }

    let limit = args.limit.unwrap_or(if args.json { usize::MAX } else { TABLE_ROWS });
    let request =
        DisconnectRequest { filter, all: args.all, dry_run: args.dry_run, limit: Some(limit) };
    let node = AdminClient::new(&node_socket::choose(&args.socket)?);
    let result = node.disconnect(&request).map_err(|error| status::failure(&error))?;

    let text =
        if args.json { serde_json::to_string(&result)? } else { render(&result, args.dry_run) };
    writeln!(output::stdout(), "{text}")?;
    if result.matched == 0 && !result.partial && !args.json {
        conns::explain_sides(&request.filter);
    }
    Ok(ExitCode::SUCCESS)
}

fn render(result: &Disconnected, is_dry_run: bool) -> String {
    let mut text = if result.rows.is_empty() { String::new() } else { conns::table(&result.rows) };
    text += if is_dry_run { "would disconnect " } else { "disconnected " };
    text += &text::connections(result.matched);

    let hidden = result.matched.saturating_sub(result.rows.len() as u64);
    if hidden > 0 {
        text += &format!(" ({} not shown)", text::count(hidden));
    }
    if result.partial {
        text += " that this node holds, and the matching ones that only other nodes hold";
    }
    text
}
