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
