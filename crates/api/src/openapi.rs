//! Builds the OpenAPI document from the list of endpoints.

use utoipa::openapi::path::{OperationBuilder, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    ComponentsBuilder, Content, HttpMethod, Info, OpenApi, Paths, Ref, RefOr, Required, Response,
    ResponseBuilder, Schema,
};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::{Endpoint, ErrorResponse, Method, endpoints};

#[derive(Default)]
pub(crate) struct Document {
    paths: Paths,
    schemas: Vec<(String, RefOr<Schema>)>,
}

/// The OpenAPI description of all [`endpoints`].
pub fn openapi() -> OpenApi {
    let mut document = Document::default();
    endpoints::describe(&mut document);
    let components = ComponentsBuilder::new()
        .schemas_from_iter(document.schemas)
        .schema_from::<ErrorResponse>()
        .security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    let mut openapi = OpenApi::new(Info::new("MetaFlow", env!("CARGO_PKG_VERSION")), document.paths);
    openapi.components = Some(components.build());
    // A node without a tokens file requires no token.
    openapi.security = Some(vec![SecurityRequirement::default(), SecurityRequirement::new("token", [""; 0])]);
    openapi
}

impl Document {
    pub(crate) fn add<P: IntoParams, R: ToSchema>(
        &mut self,
        endpoint: &Endpoint<P, R>,
        name: &str,
        summary: &str,
    ) {
        R::schemas(&mut self.schemas);
        let mut operation = OperationBuilder::new()
            .operation_id(Some(name.to_lowercase()))
            .summary(Some(summary.trim()))
            .parameters(Some(P::into_params(|| Some(ParameterIn::Query))))
            .response("2XX", json("Success", R::schema()))
            .response("default", json("Failure", Ref::from_schema_name(ErrorResponse::name()).into()));
        if endpoint.path.contains("{node}") {
            let node = ParameterBuilder::new()
                .name("node")
                .parameter_in(ParameterIn::Path)
                .required(Required::True)
                .description(Some("Node ID or name."))
                .schema(Some(String::schema()));
            operation = operation.parameter(node);
        }
        let method = match endpoint.method {
            Method::Get => HttpMethod::Get,
            Method::Post => HttpMethod::Post,
            Method::Delete => HttpMethod::Delete,
        };
        self.paths.add_path_operation(endpoint.path, vec![method], operation);
    }
}

fn json(description: &str, schema: RefOr<Schema>) -> Response {
    ResponseBuilder::new()
        .description(description)
        .content("application/json", Content::new(Some(schema)))
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_resolves() {
        let document = serde_json::to_value(openapi()).unwrap();
        let text = document.to_string();
        assert!(text.contains("$ref"));
        for rest in text.split(r##""$ref":"#"##).skip(1) {
            let pointer = rest.split('"').next().unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer}");
        }
    }

    #[test]
    fn operations_describe_their_own_parameters_and_response() {
        let document = serde_json::to_value(openapi()).unwrap();
        let get = |path: &str| document["paths"][path]["get"].to_string();
        assert!(get("/v1/wal").contains("credit_bytes") && !get("/v1/doctor").contains("credit_bytes"));
        assert!(get("/v1/doctor").contains("checks"));
        let agent = &document["paths"]["/v1/shard"]["get"]["parameters"][0];
        assert!(agent["name"] == "agent" && agent["in"] == "query" && agent["required"] == true, "{agent}");
        let member = &document["paths"]["/v1/cluster/members/{node}"];
        assert!(member["get"].is_object() && member["delete"].is_object());
    }
}
