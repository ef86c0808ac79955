//! Finds the pages of the manual, and splits them into prose and code.

use crate::page::read;
use crate::source::files;

/// Returns the paths of the pages.
pub fn manual() -> Vec<String> {
    let mut pages = files("docs", ".md");
    pages.extend(
        [
            "README.md",
            "CONTRIBUTING.md",
            "perf/README.md",
            "scripts/README.md",
            "testing/harness/README.md",
            "testing/sim/README.md",
        ]
        .map(String::from),
    );
    pages
}

/// Returns the lines of a page that are outside its code blocks.
pub fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

pub struct CodeBlock {
    /// The page and the line of the opening fence.
    pub location: String,
    pub language: String,
    /// The lines, without the block's indentation.
    pub text: String,
}

pub fn code_blocks(path: &str) -> Vec<CodeBlock> {
    let (page, mut blocks) = (read(path), Vec::new());
    let is_fence = |line: &str| line.trim_start().starts_with("```");
    let mut lines = (1..).zip(page.lines());
    while let Some((number, fence)) = lines.find(|(_, line)| is_fence(line)) {
        let (indent, language) = fence.split_once("```").unwrap();
        let code = lines.by_ref().take_while(|(_, line)| !is_fence(line));
        blocks.push(CodeBlock {
            location: format!("{path}:{number}"),
            language: language.into(),
            text: code
                .flat_map(|(_, line)| [line.strip_prefix(indent).unwrap_or(line), "\n"])
                .collect(),
        });
    }
    blocks
}
