//! Identifies the representation being delivered, so that it is never combined with another (RFC 9110 15.3.7.3).

use std::fmt::Write as _;

use arrayvec::{ArrayString, ArrayVec};

use super::ReplayCause as Cause;
use super::head::{self, COMPARED, Fields, Request, Response};
use crate::digest::Digest;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

/// Maximum length of a validator stored for `If-Range`. Large enough for a quoted hexadecimal SHA-256.
const VALIDATOR_BYTES: usize = 72;
const PARTIAL_CONTENT: u16 = 206;

#[derive(Clone, Debug, Default)]
pub(super) struct Version {
    status: u16,
    /// See [`Fields::hashes`].
    hashes: [u32; COMPARED.len()],
    validator: Validator,
    validator_hash: u64,
    resume: Option<Resume>,
}

/// The header field that serves as a response's strong validator (RFC 9110 8.8.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Validator {
    #[default]
    None,
    ETag,
    LastModified,
}

/// The data needed to request the rest of a response with a range request.
#[derive(Clone, Debug)]
struct Resume {
    range: ByteRange,
    /// Empty if the validator is too long. The request then has no `If-Range`, and [`Version::check`] rejects a part
    /// of another representation by its entity tag, which a 206 must include (RFC 9110 15.3.7).
    validator: ArrayVec<u8, VALIDATOR_BYTES>,
}

/// The value of `Content-Range` (RFC 9110 14.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ByteRange {
    first: u64,
    last: u64,
    total: u64,
}

impl ByteRange {
    fn parse(value: &[u8]) -> Option<ByteRange> {
        let mut parts = value.strip_prefix(b"bytes ")?.splitn(3, |byte| b"-/".contains(byte));
        let mut next = || head::parse_number(parts.next()?);
        Some(ByteRange { first: next()?, last: next()?, total: next()? })
            .filter(ByteRange::is_valid)
    }

    fn is_valid(&self) -> bool {
        self.first <= self.last && self.last < self.total
    }

    /// Returns the part of the representation that a response contains.
    fn of(response: &Response<'_>) -> Option<ByteRange> {
        let length = response.fields.length?;
        let range = match response.status {
            200 => ByteRange { first: 0, last: length.checked_sub(1)?, total: length },
            PARTIAL_CONTENT => ByteRange::parse(response.fields.content_range)?,
            _ => return None,
        };
        (range.last - range.first + 1 == length).then_some(range)
    }
}

impl Validator {
    fn of(fields: &Fields<'_>) -> Validator {
        let date = |value| httpdate::parse_http_date(str::from_utf8(value).ok()?).ok();
        // RFC 9110 8.8.2.2: `Last-Modified` is a strong validator if it is at least one second older than `Date`.
        let is_older = || Some(date(fields.last_modified)? < date(fields.date)?);
        if !fields.etag.is_empty() && !fields.etag.starts_with(b"W/") {
            Validator::ETag
        } else if is_older() == Some(true) {
            Validator::LastModified
        } else {
            Validator::None
        }
    }

    fn value<'a>(self, fields: &Fields<'a>) -> &'a [u8] {
        match self {
            Validator::ETag => fields.etag,
            Validator::LastModified => fields.last_modified,
            Validator::None => &[],
        }
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let mut digest = Digest::default();
    digest.fold_bytes(bytes);
    digest.value()
}

fn shorten(hash: u64) -> u32 {
    (hash ^ hash >> 32) as u32
}

impl Version {
    /// Returns the version of a response that can be repeated, but not resumed.
    pub fn without_range(self) -> Version {
        Version { resume: None, ..self }
    }

    pub fn of(response: &Response<'_>, request: Request, compares_validators: bool) -> Version {
        let Response { status, fields, .. } = response;
        let validator = Validator::of(fields);
        let value = validator.value(fields);
        // RFC 9110 13.1.5: `If-Range` may contain a date only if there is no entity tag.
        let is_usable = validator == Validator::ETag
            || validator == Validator::LastModified && fields.etag.is_empty();
        // A backend with a different validator would send the full representation, which cannot continue a 206.
        let is_safe = compares_validators || *status != PARTIAL_CONTENT;
        let range = (request.is_get && is_usable && is_safe && !fields.refuses_ranges)
            .then(|| ByteRange::of(response));
        let is_checked = compares_validators && validator == Validator::ETag;
        let stored = || value.try_into().ok().or_else(|| is_checked.then(ArrayVec::new));
        let resume = range.flatten().and_then(|range| Some(Resume { range, validator: stored()? }));
        Version {
            status: *status,
            hashes: fields.hashes.map(shorten),
            validator,
            validator_hash: hash(value),
            resume,
        }
    }

    /// Returns the range that remains after `sent` bytes and its validator, if a range request can fetch it.
    fn rest(&self, sent: u64) -> Option<(ByteRange, &[u8])> {
        let Resume { range, validator } = self.resume.as_ref().filter(|_| sent > 0)?;
        let rest = ByteRange { first: range.first.checked_add(sent)?, ..*range };
        rest.is_valid().then_some((rest, validator))
    }

    /// Returns the CRLF-terminated header lines that request the range remaining after `sent` bytes.
    pub fn range_fields(&self, sent: u64) -> Option<ArrayVec<u8, { 72 + VALIDATOR_BYTES }>> {
        let (ByteRange { first, last, .. }, validator) = self.rest(sent)?;
        let mut text = ArrayString::<70>::new();
        let condition = if validator.is_empty() { "" } else { "\r\nIf-Range: " };
        write!(text, "Range: bytes={first}-{last}{condition}").ok()?;
        Some(text.bytes().chain(validator.iter().copied()).chain(*b"\r\n").collect())
    }

    /// Validates a new backend's response after `sent` payload bytes have been forwarded to the client. Returns whether
    /// the response contains only the remaining range.
    pub fn check(
        &self,
        response: &Response<'_>,
        sent: u64,
        compares_validators: bool,
    ) -> Result<bool, Cause> {
        let Response { status, fields, .. } = response;

        // A range response skips the delivered bytes, so their hash cannot be compared. Its
        // validator must therefore always match.
        let rest = self.rest(sent).filter(|_| *status == PARTIAL_CONTENT);
        let needs_validator = compares_validators || rest.is_some();
        let value = self.validator.value(fields);
        // RFC 9110 15.3.7: a response to a matching `If-Range` must include the entity tag, but may omit the date.
        let is_implied =
            rest.is_some() && self.validator == Validator::LastModified && value.is_empty();
        let is_success = (200..300).contains(status);
        if needs_validator && is_success && !is_implied && hash(value) != self.validator_hash {
            return Err(if self.validator == Validator::ETag {
                Cause::ETag
            } else {
                Cause::LastModified
            });
        }

        let differing = self.first_difference(fields);
        match rest {
            Some(_) if differing == Some(Cause::ContentEncoding) => Err(Cause::ContentEncoding),
            Some((rest, _)) if ByteRange::of(response) == Some(rest) => Ok(true),
            Some(_) => Err(Cause::ContentRange),
            None if *status != self.status => Err(Cause::Status),
            None => differing.map_or(Ok(false), Err),
        }
    }

    /// Returns the first class of compared header fields in which `fields` differs.
    #[inline(always)]
    fn first_difference(&self, fields: &Fields<'_>) -> Option<Cause> {
        for (index, &class) in COMPARED.iter().enumerate() {
            if self.hashes[index] != shorten(fields.hashes[index]) {
                return Some(class);
            }
        }
        None
    }

    pub fn summary(&self) -> u64 {
        self.hashes.iter().fold(self.validator_hash ^ u64::from(self.status), |sum, hash| {
            sum.rotate_left(7) ^ u64::from(*hash)
        })
    }
}

impl Snapshot for Version {
    fn save(&self, out: &mut Writer<'_>) {
        out.u16(self.status);
        self.hashes.iter().for_each(|hash| out.u32(*hash));
        out.u8(self.validator as u8);
        out.u64(self.validator_hash);
        out.bool(self.resume.is_some());
        if let Some(Resume { range, validator }) = &self.resume {
            [range.first, range.last, range.total].iter().for_each(|number| out.u64(*number));
            out.bytes(validator);
        }
    }

    fn restore(input: &mut Reader<'_>) -> Result<Version, SnapshotError> {
        let what = "response version";
        let status = input.u16(what)?;
        let mut hashes = [0; COMPARED.len()];
        for hash in &mut hashes {
            *hash = input.u32(what)?;
        }
        let kinds = [Validator::None, Validator::ETag, Validator::LastModified];
        let (validator, validator_hash) = (input.one_of(&kinds, what)?, input.u64(what)?);
        let resume = |input: &mut Reader<'_>| {
            let range = ByteRange {
                first: input.u64(what)?,
                last: input.u64(what)?,
                total: input.u64(what)?,
            };
            let text = input.bytes(what)?;
            let validator = text.try_into().map_err(|_| input.invalid(what, text.len() as u64))?;
            Ok(Resume { range, validator })
        };
        let resume = input.bool(what)?.then(|| resume(input)).transpose()?;
        Ok(Version { status, hashes, validator, validator_hash, resume })
    }
}
