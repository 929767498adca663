/** The events of spans. */

export interface SpanEvent {
  name: string;
  attributes?: Record<string, unknown>;
}

/** The exception that an event reports, by OpenTelemetry's conventions. */
export function exceptionOf({ name, attributes = {} }: SpanEvent) {
  if (name !== "exception") return undefined;
  const {
    "exception.type": type,
    "exception.message": message,
    "exception.stacktrace": stack,
    ...others
  } = attributes;
  return {
    title: [type, message].filter(Boolean).join(": ") || "Exception",
    stack: `${stack ?? ""}`,
    others,
  };
}
