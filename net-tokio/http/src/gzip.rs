//! Compresses replies for clients that accept gzip, as Consul does. Lists of services shrink to
//! about a twentieth.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use hyper::{
    HeaderMap, Response,
    body::Bytes,
    header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, VARY},
};

/// Bodies below this size are not compressed.
const MIN_BYTES: usize = 4096;

/// Whether a client takes compressed replies (RFC 9110 §12.5.3).
pub(super) fn is_wanted(headers: &HeaderMap) -> bool {
    let all = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    all.flat_map(|value| value.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix("q=").unwrap_or("1");
        name.trim().eq_ignore_ascii_case("gzip") && weight.parse().is_ok_and(|q: f32| q > 0.0)
    })
}

/// Decides whether to compress the body, and sets the response headers accordingly. Only large text
/// is compressed, if the client accepts gzip. `bytes` is the body's size, if known.
pub(super) fn negotiate<B>(
    response: &mut Response<B>,
    bytes: Option<usize>,
    request: &HeaderMap,
) -> bool {
    let kind = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let is_text = kind.is_some_and(|kind| {
        let known = ["text/", "application/json", "application/openmetrics-text", "image/svg"];
        known.iter().any(|start| kind.starts_with(start))
    });
    if bytes.is_some_and(|bytes| bytes < MIN_BYTES) || !is_text {
        return false;
    }
    response.headers_mut().append(VARY, HeaderValue::from_static("Accept-Encoding"));
    let is_wanted = is_wanted(request);
    if is_wanted {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    is_wanted
}

pub(super) fn encoder(capacity: usize) -> GzEncoder<Vec<u8>> {
    GzEncoder::new(Vec::with_capacity(capacity), Compression::fast())
}

pub(super) fn compress(body: &[u8]) -> Option<Bytes> {
    let mut encoder = encoder(body.len() / 8);
    encoder.write_all(body).ok()?;
    encoder.finish().ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use http_body_util::{BodyExt, Full};

    use super::*;
    use crate::reply::{Content, Reply};

    fn answer(content: Content, text: &str, accepted: &str) -> Response<Full<Bytes>> {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT_ENCODING, accepted.parse().unwrap());
        let reply = Reply::text(content, text.to_owned());
        let body = reply.body.clone();
        let mut response = Response::from(reply);
        match negotiate(&mut response, Some(body.len()), &headers) {
            true => response.map(|_| Full::new(compress(&body).unwrap())),
            false => response,
        }
    }

    #[tokio::test]
    async fn large_replies_are_compressed_for_those_who_want_it() {
        let list = "[\"service\"]".repeat(1000);
        for (accepted, is_wanted) in [
            ("gzip", true),
            ("br;q=1, GZIP;q=0.5", true),
            ("gzip;q=0", false),
            ("identity", false),
            ("", false),
        ] {
            let got = answer(Content::Json, &list, accepted);
            assert_eq!(got.headers().contains_key(CONTENT_ENCODING), is_wanted, "{accepted}");
            let body = got.into_body().collect().await.unwrap().to_bytes();
            let mut text = String::new();
            if is_wanted {
                assert!(body.len() < 200);
                GzDecoder::new(&body[..]).read_to_string(&mut text).unwrap();
            } else {
                text = String::from_utf8(body.to_vec()).unwrap();
            }
            assert_eq!(text, list);
        }
        for (content, text) in
            [(Content::Other("application/x-gzip"), &*list), (Content::Json, "[]")]
        {
            assert!(!answer(content, text, "gzip").headers().contains_key(CONTENT_ENCODING));
        }
    }
}
