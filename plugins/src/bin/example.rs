//! The enricher from the tutorial in `docs/plugins.md`. It is an example, not meant for production.

#![no_std]
#![no_main]

use metaflow_bundled_plugins as _;
use metaflow_plugin_sdk::{Enricher, Exchange, Fields, Status, json};

struct ApiErrors;

metaflow_plugin_sdk::export_enricher!(ApiErrors);

impl Enricher for ApiErrors {
    const NAME: &str = "api-errors";

    fn enrich(exchange: &Exchange<'_>, out: &mut Fields<'_>) -> Option<()> {
        if let Some(tenant) = exchange.request_header("x-tenant") {
            out.attribute("tenant.id", tenant);
        }
        let code = json::integer(exchange.response_body, "code")?;
        if exchange.code == 200 && code >= 5000 {
            let message = json::field(exchange.response_body, "message").unwrap_or_default();
            out.status(Status::ServerError, code).exception("", message);
        }
        Some(())
    }
}
