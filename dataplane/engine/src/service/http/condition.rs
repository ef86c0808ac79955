//! Conditional and range requests, which select the part of a file to send (RFC 9110 13 and 14).

use std::time::{Duration, SystemTime};

use arrayvec::ArrayVec;

use super::request::{Method, Request};
use crate::content::FileInfo;
use crate::wire::http::parse_number;

/// The maximum number of ranges per request. To limit abuse, requests with more get the whole file (RFC 9110 17.15).
pub const MAX_RANGES: usize = 32;

/// The offset and length of each part. Multi-range requests are rare, and are the only requests that allocate.
pub type Parts = Vec<(u64, u64)>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    Whole,
    /// A nonempty range within the file.
    Part {
        offset: u64,
        len: u64,
    },
    /// Several ranges, in the order requested.
    Parts(Parts),
    /// No content, because the client's copy is up to date.
    NotModified,
    /// No content, because a precondition failed.
    Failed,
    /// No content, because the range is outside the file.
    Unsatisfiable,
}

/// Evaluates preconditions in the order of RFC 9110 13.2.2.
pub fn select(request: &Request<'_>, info: &FileInfo) -> Selection {
    let unmodified = |field: &str| date(request, field).map(|date| modified(info) <= date);
    if has_field(request, "if-match") {
        if !matches_tag(request, "if-match", info, Comparison::Strong) {
            return Selection::Failed;
        }
    } else if unmodified("if-unmodified-since") == Some(false) {
        return Selection::Failed;
    }
    if has_field(request, "if-none-match") {
        if matches_tag(request, "if-none-match", info, Comparison::Weak) {
            return Selection::NotModified;
        }
    } else if unmodified("if-modified-since") == Some(true) {
        return Selection::NotModified;
    }
    // RFC 9110 14.2: Range applies only to GET.
    match request.single("range") {
        Some(range) if request.method == Method::Get && range_applies(request, info) => {
            parse_ranges(range, info.size)
        }
        _ => Selection::Whole,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Strong,
    Weak,
}

fn has_field(request: &Request<'_>, field: &str) -> bool {
    request.values(field).next().is_some()
}

/// Compares entity tags (RFC 9110 8.8.3.2). Our tags contain no commas, so the list can simply be split at commas.
fn matches_tag(
    request: &Request<'_>,
    field: &str,
    info: &FileInfo,
    comparison: Comparison,
) -> bool {
    request.list(field).any(|member| {
        let tag = match comparison {
            Comparison::Weak => member.strip_prefix(b"W/").unwrap_or(member),
            Comparison::Strong => member,
        };
        tag == b"*" || tag == info.etag.as_bytes()
    })
}

/// Evaluates If-Range (RFC 9110 13.1.5). The range applies only if the file is unchanged.
fn range_applies(request: &Request<'_>, info: &FileInfo) -> bool {
    if !has_field(request, "if-range") {
        return true;
    }
    request.single("if-range").is_some_and(|value| {
        value == info.etag.as_bytes()
            || date(request, "if-range").is_some_and(|date| date == modified(info))
    })
}

fn modified(info: &FileInfo) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(info.modified_unix_s)
}

/// Parses a date field. An invalid date is treated as absent (RFC 9110 13.1.3).
fn date(request: &Request<'_>, field: &str) -> Option<SystemTime> {
    let value = str::from_utf8(request.single(field)?).ok()?;
    httpdate::parse_http_date(value).ok()
}

/// Parses a Range field (RFC 9110 14.1.2, 14.2). It is ignored if malformed or if the ranges total more than the file.
fn parse_ranges(value: &[u8], size: u64) -> Selection {
    let Some((unit, ranges)) = value.split_at_checked(b"bytes=".len()) else {
        return Selection::Whole;
    };
    if !unit.eq_ignore_ascii_case(b"bytes=") {
        return Selection::Whole;
    }
    let (mut parts, mut total) = (ArrayVec::<_, MAX_RANGES>::new(), 0_u64);
    for range in ranges.split(|&byte| byte == b',').map(<[u8]>::trim_ascii) {
        match parse_range(range, size) {
            Some(Some(part)) => {
                total = total.saturating_add(part.1);
                if parts.try_push(part).is_err() {
                    return Selection::Whole;
                }
            }
            Some(None) => {}
            None => return Selection::Whole,
        }
    }
    match parts[..] {
        [] => Selection::Unsatisfiable,
        [(offset, len)] => Selection::Part { offset, len },
        _ if total > size => Selection::Whole,
        _ => Selection::Parts(parts.to_vec()),
    }
}

/// Returns the offset and length of a range, `Some(None)` if it is outside the file, or `None` if it is malformed.
fn parse_range(range: &[u8], size: u64) -> Option<Option<(u64, u64)>> {
    let dash = range.iter().position(|&byte| byte == b'-')?;
    let (first, last) = (&range[..dash], &range[dash + 1..]);
    match (parse_number(first), parse_number(last)) {
        (Some(offset), Some(last)) if offset > last => None,
        (Some(offset), Some(_)) if offset >= size => Some(None),
        (Some(offset), Some(last)) => Some(Some((offset, last.min(size - 1) - offset + 1))),
        (Some(offset), None) if last.is_empty() => {
            Some((offset < size).then(|| (offset, size - offset)))
        }
        (None, Some(0)) if first.is_empty() => Some(None),
        (None, Some(suffix)) if first.is_empty() && size > 0 => {
            let len = suffix.min(size);
            Some(Some((size - len, len)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(offset: u64, len: u64) -> Selection {
        Selection::Part { offset, len }
    }

    #[test]
    fn ranges_are_clamped_to_the_file() {
        let parts = |parts: &[(u64, u64)]| Selection::Parts(parts.to_vec());
        let cases: [(&str, Selection); 20] = [
            ("bytes=0-0", part(0, 1)),
            ("bytes=2-4", part(2, 3)),
            ("Bytes=5-", part(5, 5)),
            ("bytes=-3", part(7, 3)),
            ("bytes=-30", part(0, 10)),
            ("bytes=8-99999999999999999999999", part(8, 2)),
            ("bytes=10-", Selection::Unsatisfiable),
            ("bytes=99999999999999999999999-", Selection::Unsatisfiable),
            ("bytes=-0", Selection::Unsatisfiable),
            ("bytes=4-2", Selection::Whole),
            ("bytes=-", Selection::Whole),
            ("bytes=0-1,3-4", parts(&[(0, 2), (3, 2)])),
            ("bytes=-1, 0-0,20-", parts(&[(9, 1), (0, 1)])),
            ("bytes=1-1,20-30", part(1, 1)),
            ("bytes=0-,0-", Selection::Whole),
            ("bytes=0-1,x", Selection::Whole),
            ("bytes=a-b", Selection::Whole),
            ("bytes=5-x", Selection::Whole),
            ("lines=0-1", Selection::Whole),
            ("", Selection::Whole),
        ];
        for (value, expected) in cases {
            assert_eq!(parse_ranges(value.as_bytes(), 10), expected, "{value}");
        }
    }

    #[test]
    fn empty_file_has_no_satisfiable_range() {
        assert_eq!(parse_ranges(b"bytes=0-", 0), Selection::Unsatisfiable);
        assert_eq!(parse_ranges(b"bytes=-1", 0), Selection::Whole);
    }
}
