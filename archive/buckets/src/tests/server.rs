//! A bucket on loopback that answers as its makers document. It checks no signature.
//!
//! Sources: the API reference of Amazon S3, the XML API of Google Cloud Storage, the REST API of
//! Azure Blob Storage, the limits of Cloudflare R2, and Ceph's pull request 68577.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use tokio::net::TcpListener;

/// The names on one page of a listing.
const PAGE_NAMES: usize = 3;
const DATE: &str = "Fri, 01 Jan 2027 00:00:00 GMT";

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Dialect {
    #[default]
    S3,
    Google,
    Azure,
}

/// The bucket `logs`, and the habits of its server.
#[derive(Default)]
pub(super) struct Bucket {
    pub(super) dialect: Dialect,
    pub(super) objects: BTreeMap<String, Bytes>,
    /// The objects in cold storage.
    pub(super) cold: BTreeSet<String>,
    pub(super) has_object_lock: bool,
    /// Set if it takes only one write to a name each second. It has the time of the last one.
    pub(super) last_writes: Option<BTreeMap<String, Moment>>,
    pub(super) denies_missing: bool,
    pub(super) denies_reads: bool,
    /// The next requests get these statuses and codes.
    pub(super) refusals: Vec<(u16, &'static str)>,
}

/// Serves `bucket` for as long as the test runs. Returns its URL.
pub(super) async fn serve(bucket: &Arc<Mutex<Bucket>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new().fallback(answer).with_state(bucket.clone());
    tokio::spawn(axum::serve(listener, router).into_future());
    url
}

async fn answer(
    State(bucket): State<Arc<Mutex<Bucket>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let mut bucket = bucket.lock();
    if let Some((status, code)) = bucket.refusals.pop() {
        return refusal(status, code);
    }

    let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let query: BTreeMap<String, String> = query.into_owned().collect();
    let path = decode(uri.path());
    let Some(name) = path.strip_prefix("/logs") else {
        return refusal(404, bucket.pick("NoSuchBucket", "ContainerNotFound"));
    };

    match (method, name.trim_start_matches('/')) {
        (Method::GET, "") => bucket.list(&query),
        (Method::POST, "") => bucket.delete_batch(str::from_utf8(&body).unwrap()),
        (Method::GET, name) => bucket.get(name, &headers),
        (Method::PUT, name) => bucket.put(name, &headers, body),
        (Method::DELETE, name) => match bucket.objects.remove(name) {
            Some(_) => StatusCode::NO_CONTENT.into_response(),
            None => refusal(404, "NoSuchKey"),
        },
        _ => refusal(501, "NotImplemented"),
    }
}

impl Bucket {
    fn pick(&self, usual: &'static str, at_azure: &'static str) -> &'static str {
        match self.dialect {
            Dialect::S3 | Dialect::Google => usual,
            Dialect::Azure => at_azure,
        }
    }

    fn put(&mut self, name: &str, headers: &HeaderMap, body: Bytes) -> Response {
        let is_checksum = |name: &str| name == "content-md5" || name.starts_with("x-amz-checksum-");
        if self.has_object_lock && !headers.keys().any(|name| is_checksum(name.as_str())) {
            return refusal(400, "InvalidRequest");
        }

        if let Some(last_writes) = &mut self.last_writes {
            let now = Clock::real().now();
            let last = last_writes.get(name);
            if last.is_some_and(|last| now.since(*last) < Duration::from_secs(1)) {
                return refusal(429, "TooManyRequests");
            }
            last_writes.insert(name.to_owned(), now);
        }

        // Google's store knows `If-None-Match` only for reads.
        let (header, value) = match self.dialect {
            Dialect::S3 | Dialect::Azure => ("if-none-match", "*"),
            Dialect::Google => ("x-goog-if-generation-match", "0"),
        };
        if headers.get(header).is_some_and(|own| own == value) && self.objects.contains_key(name) {
            return match self.dialect {
                Dialect::S3 | Dialect::Google => refusal(412, "PreconditionFailed"),
                Dialect::Azure => refusal(409, "BlobAlreadyExists"),
            };
        }
        self.objects.insert(name.to_owned(), body);
        [("etag", "\"1\"")].into_response()
    }

    fn get(&self, name: &str, headers: &HeaderMap) -> Response {
        let object = match (self.objects.get(name), self.dialect) {
            _ if self.denies_reads => return refusal(403, "AccessDenied"),
            (None, _) if self.denies_missing => return refusal(403, "AccessDenied"),
            (None, _) => return refusal(404, self.pick("NoSuchKey", "BlobNotFound")),
            (_, Dialect::S3) if self.cold.contains(name) => {
                return refusal(403, "InvalidObjectState");
            }
            (_, Dialect::Azure) if self.cold.contains(name) => return refusal(409, "BlobArchived"),
            (Some(object), _) => object,
        };

        let about = [("etag", "\"1\""), ("last-modified", DATE)];
        let Some(range) = headers.get("range") else {
            return (about, object.clone()).into_response();
        };
        let range = range.to_str().unwrap().strip_prefix("bytes=").unwrap();
        let (first, last) = range.split_once('-').unwrap();
        let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
        if first >= object.len() {
            return refusal(416, "InvalidRange");
        }

        let last = last.min(object.len() - 1);
        let range = format!("bytes {first}-{last}/{}", object.len());
        let part = object.slice(first..=last);
        let range = [("content-range", range)];
        (StatusCode::PARTIAL_CONTENT, about, range, part).into_response()
    }

    fn list(&self, query: &BTreeMap<String, String>) -> Response {
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let prefix = parameter("prefix");
        let token = parameter(self.pick("continuation-token", "marker"));

        let mut entries = BTreeMap::new();
        for (name, object) in &self.objects {
            let is_wanted =
                name.as_str() > parameter("start-after") && name.as_str() >= parameter("startFrom");
            let Some(rest) = name.strip_prefix(prefix).filter(|_| is_wanted) else {
                continue;
            };
            match rest.find('/').filter(|_| query.contains_key("delimiter")) {
                Some(end) => entries.insert(&name[..=prefix.len() + end], None),
                None => entries.insert(name, Some(object.len())),
            };
        }
        entries.retain(|name, _| *name >= token);

        let page = entries.iter().take(PAGE_NAMES);
        let page: String = page.map(|(name, size)| self.entry(name, *size)).collect();
        let tag = self.pick("NextContinuationToken", "NextMarker");
        let next = entries.keys().nth(PAGE_NAMES);
        let next = next.map_or_default(|name| format!("<{tag}>{name}</{tag}>"));
        match self.dialect {
            Dialect::S3 | Dialect::Google => {
                format!("<ListBucketResult>{page}{next}</ListBucketResult>")
            }
            Dialect::Azure => {
                format!("<EnumerationResults><Blobs>{page}</Blobs>{next}</EnumerationResults>")
            }
        }
        .into_response()
    }

    fn entry(&self, name: &str, size: Option<usize>) -> String {
        match (self.dialect, size) {
            (Dialect::Azure, None) => format!("<BlobPrefix><Name>{name}</Name></BlobPrefix>"),
            (Dialect::Azure, Some(size)) => format!(
                "<Blob><Name>{name}</Name><Properties><Last-Modified>{DATE}</Last-Modified>\
                 <Content-Length>{size}</Content-Length><Content-Type>application/octet-stream\
                 </Content-Type></Properties></Blob>"
            ),
            (_, None) => format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
            (_, Some(size)) => format!(
                "<Contents><Key>{name}</Key><Size>{size}</Size>\
                 <LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
            ),
        }
    }

    /// A batch with the deletion of one object.
    fn delete_batch(&mut self, body: &str) -> Response {
        let between = |start, end| body.split_once(start).unwrap().1.split(end).next().unwrap();
        if self.dialect == Dialect::S3 {
            let name = between("<Key>", "</Key>");
            self.objects.remove(name);
            let deleted =
                format!("<DeleteResult><Deleted><Key>{name}</Key></Deleted></DeleteResult>");
            return deleted.into_response();
        }

        let status = match self.objects.remove(&decode(between("DELETE /logs/", " "))) {
            Some(_) => "202 Accepted",
            None => "404 The specified blob does not exist.",
        };
        let parts = format!(
            "--batch\r\nContent-Type: application/http\r\nContent-ID: 0\r\n\r\n\
             HTTP/1.1 {status}\r\nx-ms-version: 2026-02-06\r\n\r\n\r\n--batch--\r\n"
        );
        let kind = [("content-type", "multipart/mixed; boundary=batch")];
        (StatusCode::ACCEPTED, kind, parts).into_response()
    }
}

/// Its body repeats a secret of the request, as those of S3 do.
fn refusal(status: u16, code: &str) -> Response {
    let body = format!("<Error><Code>{code}</Code><Request>token:hush</Request></Error>");
    (StatusCode::from_u16(status).unwrap(), body).into_response()
}

fn decode(path: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(path);
    decoded.decode_utf8().unwrap().into_owned()
}
