CREATE TABLE IF NOT EXISTS telemetry.`series`
(
    `time` DateTime64(3, 'UTC') COMMENT 'time of a sample; a series has a row for each day (UTC) on which it has samples' CODEC(Delta, ZSTD(1)),
    `metric_key` UInt32 COMMENT 'hash of the metric name' CODEC(ZSTD(1)),
    `series_id` UInt64 COMMENT 'hash of the metric name, the labels and the sender' CODEC(ZSTD(1)),
    `metric` String COMMENT 'metric name' CODEC(ZSTD(1)),
    `labels` Map(LowCardinality(String), String) COMMENT 'labels, without the metric name' CODEC(ZSTD(1)),
    `sender` String COMMENT 'the source if the labels do not identify it, as with localhost:9100; ends in +delta for deltas' CODEC(ZSTD(1)),
    `app_service_id` UInt32 COMMENT 'service name given by the sender: service.name or job' CODEC(T64, ZSTD(1)),
    `metric_type` LowCardinality(String) COMMENT 'counter, gauge, histogram, summary and so on; empty if unknown' CODEC(ZSTD(1)),
    `metric_unit` LowCardinality(String) COMMENT 'unit of the metric' CODEC(ZSTD(1)),
    `metric_help` String COMMENT 'description of the metric' CODEC(ZSTD(1)),
    `label_types` Map(LowCardinality(String), String) COMMENT 'the type of each label that was not sent as a string, as in attribute_types of spans' CODEC(ZSTD(1)),
    `ip` IPv6 COMMENT 'IP address' CODEC(ZSTD(1)),
    `region_id` UInt32 COMMENT 'region' CODEC(ZSTD(1)),
    `az_id` UInt32 COMMENT 'availability zone' CODEC(ZSTD(1)),
    `host_id` UInt32 COMMENT 'machine that runs the agent' CODEC(ZSTD(1)),
    `chost_id` UInt32 COMMENT 'cloud or virtual machine' CODEC(ZSTD(1)),
    `hypervisor_id` UInt32 COMMENT 'machine that runs the virtual machine' CODEC(ZSTD(1)),
    `l3_epc_id` UInt32 COMMENT 'VPC of the address; 4294967294 is the internet' CODEC(ZSTD(1)),
    `vpc_id` UInt32 COMMENT 'virtual private cloud' CODEC(ZSTD(1)),
    `subnet_id` UInt32 COMMENT 'subnet' CODEC(ZSTD(1)),
    `l3_device_type` UInt8 COMMENT 'kind of the device that owns the address' CODEC(ZSTD(1)),
    `l3_device_id` UInt32 COMMENT 'device that owns the address' CODEC(ZSTD(1)),
    `pod_cluster_id` UInt32 COMMENT 'Kubernetes cluster' CODEC(ZSTD(1)),
    `pod_node_id` UInt32 COMMENT 'Kubernetes node' CODEC(ZSTD(1)),
    `pod_ns_id` UInt32 COMMENT 'Kubernetes namespace' CODEC(ZSTD(1)),
    `pod_group_id` UInt32 COMMENT 'Kubernetes workload' CODEC(ZSTD(1)),
    `pod_id` UInt32 COMMENT 'Kubernetes pod' CODEC(ZSTD(1)),
    `pod_service_id` UInt32 COMMENT 'Kubernetes service' CODEC(ZSTD(1)),
    `pod_ingress_id` UInt32 COMMENT 'Kubernetes ingress' CODEC(ZSTD(1)),
    `lb_id` UInt32 COMMENT 'load balancer' CODEC(ZSTD(1)),
    `natgw_id` UInt32 COMMENT 'NAT gateway' CODEC(ZSTD(1)),
    `l2_vpc_id` UInt32 COMMENT 'VPC of the network interface' CODEC(ZSTD(1)),
    `service_id` UInt32 COMMENT 'service named by an operator or a service registry' CODEC(ZSTD(1)),
    `process_id` UInt32 COMMENT 'process, identified by its command or script' CODEC(ZSTD(1)),
    `pid` UInt32 COMMENT 'process ID on its host' CODEC(ZSTD(1)),
    `container_id` UInt32 COMMENT 'container' CODEC(ZSTD(1)),
    `unit_id` UInt32 COMMENT 'systemd unit, or Compose or Swarm service' CODEC(ZSTD(1)),
    `auto_instance_type` UInt8 COMMENT 'instance kind' CODEC(ZSTD(1)),
    `auto_instance_id` UInt32 COMMENT 'first known of: pod, process, node, device, internet, address' CODEC(ZSTD(1)),
    `auto_service_type` UInt8 COMMENT 'service kind' CODEC(ZSTD(1)),
    `auto_service_id` UInt32 COMMENT 'first of: static service, pod service, workload, unit, process, service, device, internet, address' CODEC(ZSTD(1)),
    `tag_source` UInt8 COMMENT 'how the tags were resolved' CODEC(ZSTD(1)),
    INDEX by_label mapValues(`labels`) TYPE bloom_filter(0.001) GRANULARITY 1
)
ENGINE = ReplacingMergeTree
PARTITION BY toStartOfDay(time)
ORDER BY (metric, series_id)
TTL toDateTime(time) + INTERVAL 16 DAY
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 256, min_compress_block_size = 4096, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Series of third-party metrics, with their labels and tags.';
