//! Reads a request's headers and its body, within their limits.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use quorate_client::limits::ForwardedAttempt;

use super::json::{Member, Members};
use super::problem::{Code, Problem};
use super::{attempt, caps};
use crate::header::{FORM_REFUSAL, is_form_of_web_page, single};

const ATTEMPT_ONLY: HeaderName = HeaderName::from_static("quorate-attempt-only");
const REFUND_IF_LATE: HeaderName = HeaderName::from_static("quorate-refund-if-late");

/// The headers that affect a call, and its request ID. It has no `Debug`, which would show the token.
#[derive(Clone)]
pub(super) struct Headers {
    pub(super) token: Option<Arc<str>>,
    pub(super) idempotency_key: Option<String>,
    pub(super) request_id: Option<RequestId>,
    /// The header `Quorate-Refund-If-Late`.
    pub(super) refunds_if_late: bool,
    /// The headers `Quorate-Attempt` and `Quorate-Supersede`.
    pub(super) attempt: Option<ForwardedAttempt>,
    /// The header `Quorate-Max-Delay-Ms`, for a reservation.
    pub(super) max_delay: Option<Duration>,
}

/// The members `request_id`, `request_ttl_ms` and `retry` of a body.
#[derive(Clone, Debug)]
pub(super) struct RequestId {
    id: String,
    ttl: Option<Duration>,
    is_retry: bool,
    /// Whether the caller remembers the outcomes of its earlier attempts.
    is_attempt_only: bool,
}

impl RequestId {
    pub(super) fn attempt_only(self, is_attempt_only: bool) -> RequestId {
        RequestId { is_attempt_only, ..self }
    }

    /// Returns whether an error must answer for earlier attempts too.
    pub(super) fn covers_earlier_attempts(&self) -> bool {
        self.is_retry && !self.is_attempt_only
    }

    pub(super) fn identity(&self) -> quorate_client::RequestId {
        let id =
            quorate_client::RequestId::new(&self.id).keep_denial(self.is_retry).retry(self.covers_earlier_attempts());
        match self.ttl {
            Some(ttl) => id.ttl(ttl),
            None => id,
        }
    }

    pub(super) fn decode(body: &mut Members) -> Result<Option<RequestId>, Problem> {
        let ttl = body.millis("request_ttl_ms")?;
        let retry = body.optional("retry").map(Member::bool).transpose()?;
        match body.optional("request_id") {
            Some(id) => {
                Ok(Some(RequestId { id: id.text()?, ttl, is_retry: retry == Some(true), is_attempt_only: false }))
            }
            None if ttl.is_none() && retry.is_none() => Ok(None),
            None => Err(Problem::malformed("`request_ttl_ms` and `retry` need a `request_id`")),
        }
    }
}

impl Headers {
    pub(super) fn read(request: &Parts) -> Result<Headers, Problem> {
        if request.uri.query().is_some_and(|query| !query.is_empty()) {
            return Err(Problem::malformed("the API has no query parameters; send the values in the JSON body"));
        }
        if is_form_of_web_page(&request.headers) {
            return Err(Problem::new(Code::UnsupportedMediaType, FORM_REFUSAL));
        }
        let repeated = |name| Problem::malformed(format!("the header {name} appears twice"));
        let value = |name| single(&request.headers, name).map_err(repeated);
        let token = value("authorization")?.map(bearer_token).transpose()?.map(Arc::from);
        let idempotency_key = value("idempotency-key")?.map(idempotency_key).transpose()?;
        let refunds_if_late = request.headers.get(REFUND_IF_LATE).is_some_and(|value| value == "true");
        let attempt = attempt::from_headers(value("quorate-attempt")?, value("quorate-supersede")?)?;
        let max_delay = value("quorate-max-delay-ms")?.map(max_delay).transpose()?;
        Ok(Headers { token, idempotency_key, request_id: None, refunds_if_late, attempt, max_delay })
    }

    /// Returns the call's request ID or idempotency key.
    pub(super) fn identity(&self) -> Option<quorate_client::RequestId> {
        match &self.request_id {
            Some(request) => Some(request.identity().on_behalf(self.attempt)),
            None => self.idempotency_key.as_ref().map(quorate_client::RequestId::idempotency_key),
        }
    }
}

/// Reads the header `Quorate-Attempt-Only`.
pub(super) fn is_attempt_only(request: &Parts) -> bool {
    request.headers.get(ATTEMPT_ONLY).is_some_and(|value| value == "true")
}

/// Reads the body. One whose declared length is too large is refused unread.
pub(super) async fn read_body(body: Body) -> Result<Bytes, Problem> {
    let too_large = || Problem::new(Code::BodyTooLarge, format!("the body is larger than {} bytes", caps::BODY_BYTES));
    if body.size_hint().lower() > caps::BODY_BYTES as u64 {
        return Err(too_large());
    }
    match Limited::new(body, caps::BODY_BYTES).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(why) if why.is::<LengthLimitError>() => Err(too_large()),
        Err(why) => Err(Problem::malformed(format!("cannot read the body: {why}"))),
    }
}

fn max_delay(value: &HeaderValue) -> Result<Duration, Problem> {
    let millis = value.to_str().ok().and_then(|text| text.trim().parse().ok());
    millis.filter(|millis| *millis <= caps::DELAY_MS).map(Duration::from_millis).ok_or_else(|| {
        Problem::malformed(format!("Quorate-Max-Delay-Ms must be an integer from 0 to {}", caps::DELAY_MS))
    })
}

fn bearer_token(value: &HeaderValue) -> Result<&str, Problem> {
    let words = value.to_str().ok().and_then(|value| value.split_once(' '));
    let token = words.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map(|(_, token)| token.trim());
    let is_token = |token: &&str| {
        (1..=caps::TOKEN_BYTES).contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic())
    };
    token.filter(is_token).ok_or_else(|| {
        let text = "the Authorization header must be `Bearer` and the output of `quorate token create`";
        Problem::new(Code::Unauthenticated, text)
    })
}

/// Returns the key in `value`, which is a quoted string as in RFC 9651, or else the key itself.
fn idempotency_key(value: &HeaderValue) -> Result<String, Problem> {
    let text = value.to_str().ok().map(str::trim);
    let key = text.and_then(|text| text.strip_prefix('"').map_or_else(|| Some(text.to_owned()), unquote));
    key.filter(|key| (1..=caps::IDEMPOTENCY_KEY_BYTES).contains(&key.len()) && !key.contains('\t')).ok_or_else(|| {
        Problem::malformed(format!(
            "the Idempotency-Key must be 1 to {} printable ASCII characters, bare or as a quoted string",
            caps::IDEMPOTENCY_KEY_BYTES
        ))
    })
}

/// Decodes the rest of a quoted string, after its opening quote.
fn unquote(rest: &str) -> Option<String> {
    let (mut characters, mut key) = (rest.chars(), String::new());
    loop {
        match characters.next()? {
            '"' => return characters.next().is_none().then_some(key),
            '\\' => key.push(characters.next().filter(|escaped| matches!(escaped, '"' | '\\'))?),
            other => key.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idempotency_key_is_the_same_with_and_without_quotes() {
        let key = |text: &str| idempotency_key(&HeaderValue::from_str(text).unwrap()).ok();
        let longest = "k".repeat(caps::IDEMPOTENCY_KEY_BYTES);
        for (quoted, bare) in
            [("\"order 7\"", "order 7"), (r#""a\"b\\""#, r#"a"b\"#), (&format!("\"{longest}\""), &longest)]
        {
            assert_eq!((key(quoted).as_deref(), key(bare).as_deref()), (Some(bare), Some(bare)));
        }
        for bad in ["", "\"\"", "\"open", "\"a\"b", r#""a\n""#, "a\tb", "é", &format!("{longest}k")] {
            assert_eq!(key(bad), None, "{bad}");
        }
    }
}
