//! Converts a request target to a file path (RFC 9112 3.2, RFC 3986 2.1 and 5.2.4). The path is only looked up among
//! the loaded files and never reaches a file system, but paths that escape the root are still rejected.

use arrayvec::ArrayVec;

use super::request::MAX_TARGET_BYTES;
use super::response::Status;

/// A decoded path. It starts with `/` and contains no control characters and no empty, `.` or `..` segments.
pub type Path = ArrayVec<u8, MAX_TARGET_BYTES>;

/// Decodes the path of a request target in origin form (`/a?b`) or absolute form (`http://h/a`).
///
/// # Errors
/// Returns [`Status::BadRequest`] if the target has neither form or the path escapes the root.
pub fn decode(target: &[u8]) -> Result<Path, Status> {
    let (mut rest, _) = split_query(origin_form(target).ok_or(Status::BadRequest)?);
    let mut path = Path::new();
    while let [first, after @ ..] = rest {
        let (byte, after) = match (first, after) {
            (b'%', [high, low, after @ ..]) => (from_hex(*high, *low)?, after),
            (b'%', _) => return Err(Status::BadRequest),
            _ => (*first, after),
        };
        if byte.is_ascii_control() {
            return Err(Status::BadRequest);
        }
        path.try_push(byte).map_err(|_| Status::UriTooLong)?;
        rest = after;
    }
    let is_normal = |pair: &[u8]| pair != b"//" && pair != b"/.";
    if path.windows(2).all(is_normal) { Ok(path) } else { normalize(&path) }
}

/// Removes dot segments (RFC 3986 5.2.4) and collapses repeated slashes.
fn normalize(path: &[u8]) -> Result<Path, Status> {
    let mut clean = Path::new();
    let mut segments = path[1..].split(|&byte| byte == b'/').peekable();
    clean.push(b'/');
    while let Some(segment) = segments.next() {
        match segment {
            b"" | b"." => {}
            b".." => {
                let parent_end = clean[..clean.len() - 1].iter().rposition(|&byte| byte == b'/');
                clean.truncate(parent_end.ok_or(Status::BadRequest)? + 1);
            }
            name => {
                clean.extend(name.iter().copied());
                if segments.peek().is_some() {
                    clean.push(b'/');
                }
            }
        }
    }
    Ok(clean)
}

/// Returns the last path segment and the query of `target`, both undecoded. They are used to redirect a directory URL
/// to its form with a trailing slash.
pub fn with_slash(target: &[u8]) -> [&[u8]; 2] {
    let (path, query) = split_query(origin_form(target).unwrap_or_default());
    let name = path.iter().rposition(|&byte| byte == b'/').map_or(path, |at| &path[at + 1..]);
    [name, query]
}

/// Splits a target into the path and the query, which includes the question mark.
fn split_query(target: &[u8]) -> (&[u8], &[u8]) {
    let end = target.iter().position(|byte| b"?#".contains(byte)).unwrap_or(target.len());
    target.split_at(end)
}

/// Strips the scheme and authority (RFC 9112 3.2.2: a server must accept the absolute form).
fn origin_form(target: &[u8]) -> Option<&[u8]> {
    if target.first() == Some(&b'/') {
        return Some(target);
    }
    let after_scheme = ["http://", "https://"].iter().find_map(|scheme| {
        let (front, rest) = target.split_at_checked(scheme.len())?;
        front.eq_ignore_ascii_case(scheme.as_bytes()).then_some(rest)
    })?;
    let authority = after_scheme.iter().position(|byte| b"/?#".contains(byte));
    match authority.map(|end| &after_scheme[end..]) {
        Some(path) if path.first() == Some(&b'/') => Some(path),
        _ => Some(b"/"),
    }
}

fn from_hex(high: u8, low: u8) -> Result<u8, Status> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    match (digit(high), digit(low)) {
        (Some(high), Some(low)) => Ok(high << 4 | low),
        _ => Err(Status::BadRequest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(target: &str) -> Result<String, Status> {
        decode(target.as_bytes()).map(|path| String::from_utf8(path.to_vec()).unwrap())
    }

    #[test]
    fn decodes_both_forms_and_strips_the_query() {
        assert_eq!(decoded("/a%20b/c?d=/../e").as_deref(), Ok("/a b/c"));
        assert_eq!(decoded("http://host:80/a").as_deref(), Ok("/a"));
        assert_eq!(decoded("HTTP://host").as_deref(), Ok("/"));
        assert_eq!(decoded("http://host?q").as_deref(), Ok("/"));
        assert_eq!(decoded("/%C3%A4").as_deref(), Ok("/ä"));
    }

    #[test]
    fn paths_are_normalized() {
        for (target, path) in [
            ("/./Packages", "/Packages"),
            ("//a///b", "/a/b"),
            ("/a/../b", "/b"),
            ("/a/b/..", "/a/"),
            ("/a/..", "/"),
            ("/a/.", "/a/"),
            ("/a/%2e%2E/b", "/b"),
            ("/a//", "/a/"),
            ("/.a/..b/...", "/.a/..b/..."),
            ("//", "/"),
        ] {
            assert_eq!(decoded(target).as_deref(), Ok(path), "{target}");
        }
    }

    #[test]
    fn path_traversal_is_rejected_in_any_encoding() {
        for target in ["/..", "/../etc", "/a/../../b", "/%2e%2e/etc", "/%2e%2e%2fetc", "//..//a"] {
            assert_eq!(decoded(target), Err(Status::BadRequest), "{target}");
        }
    }

    #[test]
    fn directory_redirect_is_relative_to_the_target() {
        let parts = |target: &str| {
            with_slash(target.as_bytes()).map(|part| String::from_utf8(part.to_vec()).unwrap())
        };
        assert_eq!(parts("/a/x%20y?q=/1"), ["x%20y", "?q=/1"]);
        assert_eq!(parts("http://h/docs"), ["docs", ""]);
    }

    #[test]
    fn invalid_targets_are_rejected() {
        for target in ["*", "host:80", "a/b", "/%", "/%2", "/%zz", "/%+1", "/a%00b", "/%0a"] {
            assert_eq!(decoded(target), Err(Status::BadRequest), "{target}");
        }
    }
}
