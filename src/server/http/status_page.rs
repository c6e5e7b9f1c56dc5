//! The embedded status page, and the headers that confine it.

use super::response::{Response, media_type};

/// The status page: a single file with inline script and style, which loads no external resources.
const STATUS_PAGE_HTML: &str = include_str!("ui.html");

/// The Content Security Policy. It allows only the page's own script and style, identified by their
/// SHA-256 hashes, and requests to this server. If the page changes, a test fails and prints the
/// new hashes.
const CONTENT_SECURITY_POLICY: &str = concat!(
    "default-src 'none'; ",
    "style-src 'sha256-nTR18K+fqanl2zbzhmzVaULM0n3zZaosU0aQExpo47c='; ",
    "script-src 'sha256-zjnpG/x2HTo6kjPld6/rBT62QkuMjurV/agZpIqY5QY='; ",
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
);

pub(super) fn status_page() -> Response {
    Response::new("200 OK", media_type::CONTENT_TYPE_HTML, STATUS_PAGE_HTML)
        .with_header("Content-Security-Policy", CONTENT_SECURITY_POLICY)
        .with_header("Referrer-Policy", "no-referrer")
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn page_replaces_the_advice_that_a_browser_cannot_follow() {
        let (_, arguments) = STATUS_PAGE_HTML.split_once("Reason.replace(\"").unwrap();
        let (advice, _) = arguments.split_once('"').unwrap();
        let reason = crate::model::QueryOutcome::reserved_for_root().reason;
        assert!(reason.contains("sudo"));
        assert!(!reason.replace(advice, "").contains("sudo"));
    }

    #[test]
    fn csp_hashes_match_inline_script_and_style() {
        for element in ["style", "script"] {
            let (_, after_start_tag) = STATUS_PAGE_HTML
                .split_once(&format!("<{element}>"))
                .unwrap();
            let (content, _) = after_start_tag
                .split_once(&format!("</{element}>"))
                .unwrap();
            let hash = BASE64.encode(Sha256::digest(content));
            let expected = format!("{element}-src 'sha256-{hash}';");
            assert!(
                CONTENT_SECURITY_POLICY.contains(&expected),
                "the policy needs {expected}"
            );
        }
    }

    #[test]
    fn status_page_is_small_and_self_contained() {
        assert!(
            STATUS_PAGE_HTML.len() <= 70_000,
            "{} bytes",
            STATUS_PAGE_HTML.len()
        );
        for external_reference in ["src=", "@import", "url(", "https://"] {
            assert!(
                !STATUS_PAGE_HTML.contains(external_reference),
                "{external_reference}"
            );
        }
    }
}
