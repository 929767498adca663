// OpenTelemetry's Node.js SDK, which sends JSON: otel.js ADDRESS.
process.env.OTEL_EXPORTER_OTLP_ENDPOINT = `http://${process.argv[2]}`;
process.env.OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE = "delta";
const load = (name) => require(`@opentelemetry/${name}`);
const { BasicTracerProvider, BatchSpanProcessor } = load("sdk-trace-base");
const { MeterProvider, PeriodicExportingMetricReader } = load("sdk-metrics");
const { LoggerProvider, BatchLogRecordProcessor } = load("sdk-logs");

const resource = load("resources").resourceFromAttributes({ "service.name": "web" });
const spanProcessors = [new BatchSpanProcessor(new (load("exporter-trace-otlp-http").OTLPTraceExporter)())];
const traces = new BasicTracerProvider({ resource, spanProcessors });
const exporter = new (load("exporter-metrics-otlp-http").OTLPMetricExporter)();
const metrics = new MeterProvider({ resource, readers: [new PeriodicExportingMetricReader({ exporter })] });
const logExporter = new (load("exporter-logs-otlp-http").OTLPLogExporter)();
const processor = new BatchLogRecordProcessor({ exporter: logExporter });
const logs = new LoggerProvider({ resource, processors: [processor] });

const attributes = { "http.response.status_code": 200 };
traces.getTracer("ui").startSpan("GET /", { kind: 1, attributes, startTime: [1e9, 1] }).end([1e9, 7]);
const meter = metrics.getMeter("ui");
meter.createCounter("clicks").add(3);
meter.createGauge("limit").record(NaN);
meter.createHistogram("render", { unit: "ms", advice: { explicitBucketBoundaries: [10] } }).record(25);
// The second half of the emoji is cut off.
logs.getLogger("ui").emit({ timestamp: [1e9, 3], severityText: "error", body: "cut 😀".slice(0, 5) });
Promise.all([traces, metrics, logs].map((provider) => provider.shutdown()));
