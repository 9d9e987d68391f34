//! The header `Audit-Id`, which identifies a request in the audit log of kube-apiserver.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::header::{HeaderName, HeaderValue};
use uuid::Uuid;

pub(in crate::http) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// The longest ID that is kept. A longer one is replaced. kube-apiserver sends 36 bytes.
const MAX_BYTES: usize = 256;

/// Copies `Audit-Id` from the request to the response. Generates one if there is none.
pub(in crate::http) async fn add_audit_id(mut request: Request, next: Next) -> Response {
    let sent = request
        .headers()
        .get(&AUDIT_ID)
        .filter(|id| id.len() <= MAX_BYTES)
        .cloned();
    let id = sent.or_else(|| HeaderValue::from_str(&Uuid::new_v4().to_string()).ok());
    if let Some(id) = &id {
        // If the request is forwarded to another replica, that one must use the same ID.
        request.headers_mut().insert(AUDIT_ID, id.clone());
    }
    let mut response = next.run(request).await;
    if let Some(id) = id {
        response.headers_mut().insert(AUDIT_ID, id);
    }
    response
}

#[cfg(test)]
mod tests {
    use axum::middleware::from_fn;

    use super::*;
    use crate::http::filters::testing::{get, run};

    #[tokio::test]
    async fn the_id_of_the_aggregator_is_kept_and_a_missing_or_huge_one_is_replaced() {
        let mut request = get("/");
        let headers = request.headers_mut();
        headers.insert(AUDIT_ID, HeaderValue::from_static("from-the-aggregator"));
        let (response, _) = run(from_fn(add_audit_id), request).await;
        assert_eq!(response.headers()[&AUDIT_ID], "from-the-aggregator");
        let mut huge = get("/");
        let id = HeaderValue::from_str(&"a".repeat(70_000)).unwrap();
        huge.headers_mut().insert(AUDIT_ID, id);
        // Both get a new UUID, which has 36 characters.
        for request in [get("/"), huge] {
            let (response, _) = run(from_fn(add_audit_id), request).await;
            assert_eq!(response.headers()[&AUDIT_ID].len(), 36);
        }
    }
}
