//! `holdfast sticky`: lists and clears the clients of sticky pools.

use std::{io::Write, process::ExitCode};

use admin::{AdminClient, StickyFilter, StickyPage};

use crate::{
    cli::StickyArgs,
    commands::{node_socket, status},
    exit::Failure,
    output::{
        self,
        text::{self, Table},
    },
};

const TABLE_ROWS: usize = 1000;

pub fn sticky(args: &StickyArgs) -> anyhow::Result<ExitCode> {
    let filter = StickyFilter { pool: args.pool.clone(), client: args.client.clone() };
    if args.clear && !args.all && filter == StickyFilter::default() {
        let message = "--clear needs a selection: name a pool, or add --client or --all";
        return Err(Failure::usage(message).into());
    }

    let node = AdminClient::new(&node_socket::choose(&args.socket)?);
    if args.clear {
        clear(&node, &filter, args)?;
    } else {
        list(&node, &filter, args)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn list(node: &AdminClient, filter: &StickyFilter, args: &StickyArgs) -> anyhow::Result<()> {
    let limit = args.limit.unwrap_or(if args.json { usize::MAX } else { TABLE_ROWS });
    let page = node.sticky(filter, limit).map_err(|error| status::failure(&error))?;
    let text = if args.json { serde_json::to_string(&page.rows)? + "\n" } else { render(&page) };
    output::stdout().write_all(text.as_bytes())?;

    let rows = page.rows.len();
    anyhow::ensure!(
        rows >= limit || rows as u64 >= page.matched,
        "the list is truncated: {} clients match, but the node returns at most {rows}; use --client \
         to list them in parts",
        page.matched
    );
    Ok(())
}

fn clear(node: &AdminClient, filter: &StickyFilter, args: &StickyArgs) -> anyhow::Result<()> {
    let result = node.clear_sticky(filter, args.all).map_err(|error| status::failure(&error))?;
    let text = match result.cleared {
        _ if args.json => serde_json::to_string(&result)?,
        Some(count) => format!("cleared {}", clients(count)),
        None => "cleared the matching clients on the primary".into(),
    };
    Ok(writeln!(output::stdout(), "{text}")?)
}

fn render(page: &StickyPage) -> String {
    let mut table = Table::with_headings(&["POOL", "CLIENT", "BACKEND", "CONNECTIONS", "EXPIRES"]);
    for row in &page.rows {
        table.row([
            text::printable(&row.pool),
            row.client.to_string(),
            text::printable(row.backend.as_deref().unwrap_or("-")),
            text::count(row.connections),
            row.expires_in_us.map_or("-".into(), text::duration_us),
        ]);
    }

    let shown = page.rows.len() as u64;
    let suffix = match page.matched.saturating_sub(shown) {
        0 => String::new(),
        more => format!(" ({} more match; raise --limit to show them)", text::count(more)),
    };
    format!("{}{}{suffix}\n", table.render(0), clients(shown))
}

fn clients(count: u64) -> String {
    format!("{} client{}", text::count(count), if count == 1 { "" } else { "s" })
}
