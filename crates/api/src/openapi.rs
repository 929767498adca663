//! Builds the OpenAPI document from the list of endpoints.

use utoipa::openapi::path::{OperationBuilder, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    ComponentsBuilder, Content, HttpMethod, Info, OpenApi, Paths, Ref, RefOr, Required, Response,
    ResponseBuilder, Schema,
};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::admin::Scope;
use crate::{Body, Both, Endpoint, ErrorResponse, Lines, Method, NoContent, Text, endpoints};

const JSON: &str = "application/json";

type Schemas = Vec<(String, RefOr<Schema>)>;

#[derive(Default)]
pub(crate) struct Document {
    paths: Paths,
    schemas: Schemas,
}

/// The OpenAPI description of all [`endpoints`].
pub fn openapi() -> OpenApi {
    let mut document = Document::default();
    endpoints::describe(&mut document);
    let components = ComponentsBuilder::new()
        .schemas_from_iter(document.schemas)
        .security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    let mut openapi = OpenApi::new(Info::new("MetaFlow", env!("CARGO_PKG_VERSION")), document.paths);
    openapi.components = Some(components.build());
    // A node without a tokens file requires no token.
    openapi.security = Some(vec![SecurityRequirement::default(), SecurityRequirement::new("token", [""; 0])]);
    openapi
}

/// The same with the scope that each endpoint requires, or with no security if it is public.
pub fn openapi_with_scopes(scope_of: impl Fn(Method, &str) -> Option<Scope>) -> OpenApi {
    let mut openapi = openapi();
    for (path, item) in &mut openapi.paths.paths {
        let operations = [
            (Method::Get, &mut item.get),
            (Method::Post, &mut item.post),
            (Method::Delete, &mut item.delete),
        ];
        for (method, operation) in operations {
            let Some(operation) = operation else { continue };
            let token = scope_of(method, path).map(|scope| SecurityRequirement::new("token", [scope.name()]));
            operation.security = Some(token.into_iter().chain([SecurityRequirement::default()]).collect());
        }
    }
    openapi
}

/// What a client sends to an endpoint.
pub(crate) trait Input {
    fn describe(operation: OperationBuilder, schemas: &mut Schemas) -> OperationBuilder;
}

impl<P: IntoParams> Input for P {
    fn describe(operation: OperationBuilder, _: &mut Schemas) -> OperationBuilder {
        operation.parameters(Some(P::into_params(|| Some(ParameterIn::Query))))
    }
}

impl<A: IntoParams, B: IntoParams> Input for Both<A, B> {
    fn describe(operation: OperationBuilder, _: &mut Schemas) -> OperationBuilder {
        let in_query = || Some(ParameterIn::Query);
        operation.parameters(Some([A::into_params(in_query), B::into_params(in_query)].concat()))
    }
}

impl<T: ToSchema> Input for Body<T> {
    fn describe(operation: OperationBuilder, schemas: &mut Schemas) -> OperationBuilder {
        let body = RequestBodyBuilder::new().content(JSON, Content::new(Some(schema::<T>(schemas))));
        operation.request_body(Some(body.required(Some(Required::True)).build()))
    }
}

/// What an endpoint returns on success.
pub(crate) trait Output {
    fn describe(schemas: &mut Schemas) -> Response;
}

impl<R: ToSchema> Output for R {
    fn describe(schemas: &mut Schemas) -> Response {
        response("Success", JSON, schema::<R>(schemas))
    }
}

impl<T: ToSchema> Output for Lines<T> {
    fn describe(schemas: &mut Schemas) -> Response {
        response("One value per line", "application/x-ndjson", schema::<T>(schemas))
    }
}

impl Output for Text {
    fn describe(_: &mut Schemas) -> Response {
        response("Success", "text/plain", String::schema())
    }
}

impl Output for NoContent {
    fn describe(_: &mut Schemas) -> Response {
        Response::new("Success")
    }
}

impl Document {
    pub(crate) fn add<P: Input, R: Output>(&mut self, endpoint: &Endpoint<P, R>, name: &str, summary: &str) {
        let failure = response("Failure", JSON, schema::<ErrorResponse>(&mut self.schemas));
        let mut operation = P::describe(OperationBuilder::new(), &mut self.schemas)
            .operation_id(Some(name.to_lowercase()))
            .summary(Some(summary.trim()))
            .response("2XX", R::describe(&mut self.schemas))
            .response("default", failure);
        for name in endpoint.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}')) {
            let parameter = ParameterBuilder::new()
                .name(name)
                .parameter_in(ParameterIn::Path)
                .required(Required::True)
                .description((name == "node").then_some("Node ID or name."))
                .schema(Some(String::schema()));
            operation = operation.parameter(parameter);
        }
        let method = match endpoint.method {
            Method::Get => HttpMethod::Get,
            Method::Post => HttpMethod::Post,
            Method::Delete => HttpMethod::Delete,
        };
        self.paths.add_path_operation(endpoint.path, vec![method], operation);
    }
}

/// Registers a type and refers to it. A generic type is inlined, because all its instances have one name.
fn schema<T: ToSchema>(schemas: &mut Schemas) -> RefOr<Schema> {
    T::schemas(schemas);
    if std::any::type_name::<T>().contains('<') {
        return T::schema();
    }
    schemas.push((T::name().into_owned(), T::schema()));
    Ref::from_schema_name(T::name()).into()
}

fn response(description: &str, content_type: &str, schema: RefOr<Schema>) -> Response {
    ResponseBuilder::new().description(description).content(content_type, Content::new(Some(schema))).build()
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
    fn different_types_have_different_schema_names() {
        let mut document = Document::default();
        endpoints::describe(&mut document);
        for (name, schema) in &document.schemas {
            assert!(document.schemas.iter().all(|other| other.0 != *name || other.1 == *schema), "{name}");
        }
    }

    #[test]
    fn request_bodies_and_streams_are_described() {
        let paths = &serde_json::to_value(openapi()).unwrap()["paths"];
        assert!(paths["/v1/agent-groups"]["post"]["requestBody"].to_string().contains("ChangeRequest"));
        assert!(paths["/v1/observe"]["get"]["responses"]["2XX"].to_string().contains("x-ndjson"));
        let trace = paths["/v1/stats/querier/L7FlowTracing"]["post"]["responses"].to_string();
        assert!(trace.contains("selftime") && trace.contains("request_resource"), "{trace}");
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
