//! The reasons why a client loses replay coverage or its standby, or a replay fails.

macro_rules! causes {
    ($($(#[doc = $doc:literal])* $cause:ident = $name:literal,)*) => {
        /// The method, header field, limit or failure that made a client `uncovered`, `diverged` or `unprotected`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ReplayCause {
            $($(#[doc = $doc])* $cause,)*
            /// The backend has refused a connection, so it may have restarted. This is only a cause of staleness.
            Refused = 255,
        }

        impl ReplayCause {
            /// The causes that are counted. Snapshots store indices into this list, so new causes must be appended.
            pub(crate) const ALL: &[ReplayCause] = &[$(ReplayCause::$cause,)*];

            /// Returns the name used in listings and logs.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(ReplayCause::$cause => $name,)*
 ReplayCause::Refused => "refused",
                }
            }
        }
    };
}

causes! {
    Post = "POST",
    Put = "PUT",
    Patch = "PATCH",
    Delete = "DELETE",
    Connect = "CONNECT",
    /// A request with another unsupported method, or a protocol other than HTTP.
    OtherMethod = "other_method",
    RequestBody = "request_body",
    /// A request uses NTLM or Negotiate, which authenticate the connection.
    Authorization = "Authorization",
    /// The backend has switched protocols.
    Upgrade = "Upgrade",
    /// The response's media type indicates a live stream.
    LiveStream = "live_stream",
    /// A request is malformed, ambiguous or too long.
    BadRequest = "malformed_request",
    /// A response is malformed, ambiguous or too long.
    BadResponse = "malformed_response",
    /// The outstanding requests exceed the pool's limit.
    JournalLimit = "replay_kib",
    /// The buffers are nearly exhausted.
    Memory = "memory",
    /// The connection is older than its pool's `standby` setting.
    Reload = "reload",
    /// No other backend has accepted the connection.
    NoBackend = "no_backend",
    /// A request has been sent to too many backends.
    TooManyBackends = "too_many_backends",
    /// The new backend would take too long to catch up.
    Pause = "replay_pause_ms",
    /// The new response has a different status code.
    Status = "status",
    /// The new response has a different strong entity tag.
    ETag = "ETag",
    /// The new response has a different modification date.
    LastModified = "Last-Modified",
    /// The new response has a different length.
    ContentLength = "Content-Length",
    /// The new response has a different media type. This is always the case for multipart responses.
    ContentType = "Content-Type",
    /// The new response has a different content coding.
    ContentEncoding = "Content-Encoding",
    /// The new response has a different range.
    ContentRange = "Content-Range",
    /// The new response differs in another `Content-*` field.
    OtherContent = "Content-*",
    /// Only one of the two responses is chunked.
    TransferEncoding = "Transfer-Encoding",
    /// The new response has a different redirect target.
    Location = "Location",
    /// The new response has a different `Digest` or `Repr-Digest`.
    Digest = "Digest",
    /// The new response has a different payload.
    Body = "body",
    /// The active backend has ended the connection, but the standby has not.
    ActiveLost = "active_lost",
    /// The standby has ended the connection, but the active backend has not.
    StandbyLost = "standby_lost",
    /// The active backend has not responded in time, although the standby has.
    ActiveStalled = "active_stalled",
    /// The standby has delayed the client for too long.
    StandbySlow = "standby_slow",
    /// No second backend was available when the client connected.
    NoStandby = "no_standby",
    /// Another connection has made one of the backends stale.
    Stale = "stale",
    /// A client has sent data that the backend did not receive.
    MissedWrite = "missed_write",
}
