//! The tokenizer for script lines.

/// A token in a script line.
#[derive(Clone, Debug, PartialEq)]
pub enum Word {
    Bare(String),
    /// The text between `<` and `>`.
    Options(String),
    /// A quoted string, repeated N times if it is followed by `*N`.
    Text(Vec<u8>),
}

/// Splits a line into tokens, ignoring any comment.
pub fn split(line: &str) -> Result<Vec<Word>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let (word, tail) = match first {
            '#' => break,
            '"' => text(&rest[1..])?,
            // At the start of a command, `<` and `<+` are direction markers and are followed by a space.
            '<' if !rest.starts_with("< ") && !rest.starts_with("<+ ") => {
                let (inner, tail) =
                    rest[1..].split_once('>').ok_or("missing \">\" after the option list")?;
                (Word::Options(inner.to_owned()), tail)
            }
            _ => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                (Word::Bare(rest[..end].to_owned()), &rest[end..])
            }
        };
        words.push(word);
        rest = tail.trim_start();
    }
    Ok(words)
}

/// Parses a quoted string, starting after its opening quote. Returns the token and the rest of the line.
fn text(rest: &str) -> Result<(Word, &str), String> {
    let (inner, mut tail) = rest.split_once('"').ok_or("unterminated string")?;
    let mut bytes = unescape(inner)?;
    if let Some(count) = tail.strip_prefix('*') {
        let end = count.find(|c: char| !c.is_ascii_digit()).unwrap_or(count.len());
        bytes = bytes.repeat(number(&count[..end])?);
        tail = &count[end..];
    }
    Ok((Word::Text(bytes), tail))
}

/// `\n`, `\r` and `\xHH`.
fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let (mut bytes, mut rest) = (Vec::new(), text);
    while let Some(c) = rest.chars().next() {
        if c != '\\' {
            bytes.extend_from_slice(c.to_string().as_bytes());
            rest = &rest[c.len_utf8()..];
            continue;
        }
        let (byte, len) = match rest.as_bytes().get(1) {
            Some(b'n') => (b'\n', 2),
            Some(b'r') => (b'\r', 2),
            Some(b'x') => (
                hex(rest
                    .get(2..4)
                    .ok_or("invalid escape sequence: expected two hex digits after \\x")?)?[0],
                4,
            ),
            _ => return Err("invalid escape sequence: expected \\n, \\r or \\xHH".to_owned()),
        };
        bytes.push(byte);
        rest = &rest[len..];
    }
    Ok(bytes)
}

/// Parses hex bytes, ignoring whitespace.
pub fn hex(text: &str) -> Result<Vec<u8>, String> {
    let digits: String = text.chars().filter(|c| !c.is_whitespace()).collect();
    let pair = |at: usize| {
        let pair = digits.get(at..at + 2);
        let byte = pair.and_then(|pair| u8::from_str_radix(pair, 16).ok());
        byte.ok_or_else(|| format!("invalid hex bytes \"{text}\""))
    };
    (0..digits.len()).step_by(2).map(pair).collect()
}

/// Parses a decimal number, or a hexadecimal number with a `0x` prefix.
pub fn number<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    let parsed = match text.strip_prefix("0x") {
        Some(digits) => i128::from_str_radix(digits, 16),
        None => text.replace('_', "").parse(),
    };
    let value = parsed.ok().and_then(|value| T::try_from(value).ok());
    value.ok_or_else(|| format!("invalid or out-of-range number \"{text}\""))
}

/// A cursor over the tokens of a line.
pub struct Reader {
    words: std::vec::IntoIter<Word>,
}

impl Reader {
    pub fn new(words: Vec<Word>) -> Reader {
        Reader { words: words.into_iter() }
    }

    pub fn next(&mut self) -> Option<Word> {
        self.words.next()
    }

    pub fn peek(&self) -> Option<&Word> {
        self.words.as_slice().first()
    }

    /// Consumes the next token, which must be a bare word. `what` describes the expected token in the error.
    pub fn word(&mut self, what: &str) -> Result<String, String> {
        match self.next() {
            Some(Word::Bare(word)) => Ok(word),
            other => Err(format!("expected {what}, found {other:?}")),
        }
    }

    pub fn number<T: TryFrom<i128>>(&mut self, what: &str) -> Result<T, String> {
        number(&self.word(what)?)
    }

    /// Consumes the next token if it equals `word`, and returns whether it did.
    pub fn accept(&mut self, word: &str) -> bool {
        let matched = matches!(self.peek(), Some(Word::Bare(next)) if next == word);
        if matched {
            self.next();
        }
        matched
    }

    /// Consumes all remaining tokens, which must be bare words.
    pub fn rest(&mut self) -> Result<Vec<String>, String> {
        let mut rest = Vec::new();
        while self.peek().is_some() {
            rest.push(self.word("a word")?);
        }
        Ok(rest)
    }

    pub fn end(&mut self) -> Result<(), String> {
        match self.next() {
            None => Ok(()),
            Some(word) => Err(format!("unexpected trailing token {word:?}")),
        }
    }
}
