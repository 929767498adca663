/** The API's types, from its OpenAPI document. `npm run generate` updates openapi.d.ts. */

import type { components, operations } from "./openapi";

/** The named types, such as `Schema["Agent"]`. */
export type Schema = components["schemas"];

/** The JSON that an operation returns on success. */
export type ResponseOf<Name extends keyof operations> = operations[Name]["responses"]["2XX"] extends {
  content: { "application/json": infer Body };
}
  ? Body
  : never;

/** The JSON that an operation takes. */
export type BodyOf<Name extends keyof operations> = operations[Name] extends {
  requestBody: { content: { "application/json": infer Body } };
}
  ? Body
  : never;

/** The operations under /v1/explore/, without that prefix. */
export type ExploreName = {
  [Name in keyof operations]: Name extends `explore_${infer Rest}` ? Rest : never;
}[keyof operations];
