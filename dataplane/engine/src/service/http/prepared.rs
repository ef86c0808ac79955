//! Precomputed responses to a common-case GET for each path. The general path generates them when the content is built,
//! so both paths produce identical bytes.

use arrayvec::ArrayVec;

use super::response::{Connection, Status};
use super::shortcut::{self, Plain};
use super::{INDEX, head_limit, respond};
use crate::content::{Content, ContentError, FileId, Prepared, SourceFile};
use crate::service::Context;
use crate::settings::{ServiceKind, ServiceSettings};

/// The maximum length of a directory path plus the index page's name for a prepared response.
const MAX_DIRECTORY_BYTES: usize = 256;

impl Content {
    /// Builds the content from files in any order, and precomputes the GET response for each file.
    ///
    /// # Errors
    /// Returns an error if a path is duplicated or is not a valid URL path, or if there are too many files.
    pub fn new(files: impl IntoIterator<Item = SourceFile>) -> Result<Content, ContentError> {
        Content::build(files.into_iter().collect(), prepare)
    }
}

impl Default for Content {
    fn default() -> Self {
        Content::new([]).expect("empty content is always valid")
    }
}

/// Returns the precomputed response to the request at the front of `bytes`, and the request's length. Returns `None`
/// unless it is a complete common-case request for an existing file.
#[inline]
pub fn answer<'a>(context: Context<'a>, bytes: &[u8]) -> Option<(&'a Prepared, usize)> {
    let Plain { target, len } =
        shortcut::read(&bytes[..bytes.len().min(head_limit(context.window))])?;
    let ServiceKind::Http { root, directory_index } = context.kind else { return None };
    let file = if target.last() == Some(&b'/') {
        let index = find_index(context.content, root, target);
        index.or_else(|| context.content.lookup(root, target).filter(|_| *directory_index))
    } else {
        context.content.lookup(root, target)
    };
    Some((context.content.prepared(file?)?, len))
}

fn find_index(content: &Content, root: &str, directory: &[u8]) -> Option<FileId> {
    let mut path = ArrayVec::<u8, MAX_DIRECTORY_BYTES>::new();
    path.try_extend_from_slice(directory).ok()?;
    path.try_extend_from_slice(INDEX).ok()?;
    content.lookup(root, &path)
}

/// Builds the response to a common-case GET whose target is literally `path`. Returns `None` unless the response is a
/// whole file, which is not the case for some paths that require percent-encoding.
fn prepare(content: &Content, root: &str, path: &str) -> Option<Prepared> {
    let directory_index = path.ends_with('/');
    let kind = ServiceKind::Http { root: root.to_owned(), directory_index };
    let service = ServiceSettings::new("", 0, kind);
    let context = Context::new(&service, content);
    let request = format!("GET {path} HTTP/1.1\r\nHost:\r\n\r\n");
    let (response, _) = respond(context, request.as_bytes());
    let is_whole = response.status == Status::Ok && response.connection == Connection::Persistent;
    is_whole
        .then(|| Prepared { head: response.head(content).as_str().into(), body: response.body() })
}
