//! Maps byte offsets to lines without rescanning the text.

pub(super) struct LineIndex<'t> {
    text: &'t str,
    starts: Vec<usize>,
}

impl<'t> LineIndex<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        let later = text.match_indices('\n').map(|(at, _)| at + 1);
        Self { text, starts: std::iter::once(0).chain(later).collect() }
    }

    /// Returns the 1-based number of the line that contains `offset`.
    pub(super) fn number(&self, offset: usize) -> usize {
        self.starts.partition_point(|start| *start <= offset)
    }

    /// Returns the 1-based column of `offset`, in characters.
    pub(super) fn column(&self, offset: usize) -> usize {
        let start = self.starts[self.number(offset) - 1];
        self.text[start..offset].chars().count() + 1
    }

    /// Returns the line that contains `offset`, including its line ending.
    pub(super) fn line(&self, offset: usize) -> &'t str {
        let number = self.number(offset);
        let end = self.starts.get(number).copied().unwrap_or(self.text.len());
        &self.text[self.starts[number - 1]..end]
    }
}
