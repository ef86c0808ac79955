//! Why a client lost its coverage, or its replay failed.

macro_rules! causes {
    ($($(#[doc = $doc:literal])* $cause:ident = $name:literal,)*) => {
        /// The method, header field or limit that has made a client `uncovered` or `diverged`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum ReplayCause {
            $($(#[doc = $doc])* $cause,)*
        }

        impl ReplayCause {
            /// Snapshots store a cause's index, so new ones go last.
            pub(crate) const ALL: &[ReplayCause] = &[$(ReplayCause::$cause,)*];

            /// Its name in listings and logs.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(ReplayCause::$cause => $name,)*
                }
            }
        }
    };
}

causes! {
    /// A POST request.
    Post = "POST",
    /// A PUT request.
    Put = "PUT",
    /// A PATCH request.
    Patch = "PATCH",
    /// A DELETE request.
    Delete = "DELETE",
    /// A CONNECT request.
    Connect = "CONNECT",
    /// Another method, or another protocol.
    OtherMethod = "other_method",
    /// A request has a body.
    RequestBody = "request_body",
    /// NTLM or Negotiate, which authenticate the connection.
    Authorization = "Authorization",
    /// The backend has switched protocols.
    Upgrade = "Upgrade",
    /// The response's media type is that of a live stream.
    LiveStream = "live_stream",
    /// A request is malformed, ambiguous or too long.
    BadRequest = "malformed_request",
    /// A response is malformed, ambiguous or too long.
    BadResponse = "malformed_response",
    /// The unanswered requests exceed the pool's limit.
    JournalLimit = "replay_kib",
    /// The buffers are nearly exhausted.
    Memory = "memory",
    /// A reload has changed the pool's `replay`.
    Reload = "reload",
    /// No other backend has accepted the connection.
    NoBackend = "no_backend",
    /// A request has been sent to too many backends.
    TooManyBackends = "too_many_backends",
    /// The next backend would take too long to catch up.
    Pause = "replay_pause_ms",
    /// The next backend's status code differs.
    Status = "status",
    /// Its strong entity tag differs.
    ETag = "ETag",
    /// Its modification date differs.
    LastModified = "Last-Modified",
    /// Its length differs.
    ContentLength = "Content-Length",
    /// Its media type differs, as it does with each multipart response.
    ContentType = "Content-Type",
    /// Its content coding differs.
    ContentEncoding = "Content-Encoding",
    /// Its range differs.
    ContentRange = "Content-Range",
    /// Another of its `Content-*` fields differs.
    OtherContent = "Content-*",
    /// Only one of the two responses is chunked.
    TransferEncoding = "Transfer-Encoding",
    /// Its redirect target differs.
    Location = "Location",
    /// Its `Digest` or `Repr-Digest` differs.
    Digest = "Digest",
    /// Its payload differs.
    Body = "body",
}
