//! Cloud instance metadata: the region, zone, ID and type of this machine.
//!
//! The cloud provider is detected from the firmware (DMI). Hosts outside a cloud make no requests.

use std::{collections::HashMap, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use metaflow_schema::enums::Kind;
use metaflow_tls::http;
use metaflow_wire::{Resource, ResourceKey};
use reqwest::{Client, StatusCode};
use serde_json::Value;

use super::http::{BufferedResponse, read};

/// Where the kernel exposes the DMI data.
const DMI_DIR: &str = "/sys/class/dmi/id";
/// The metadata service runs on the hypervisor and responds within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Token lifetime in seconds.
const TOKEN_TTL_SECS: &str = "60";

/// A cloud provider and the paths of its metadata service. Responses are one line of text, unless the path
/// contains `#`: then the response is JSON, and the suffix is a JSON pointer into it.
pub(super) struct Cloud {
    /// The provider's name in OpenTelemetry.
    name: &'static str,
    /// DMI file names and substrings. Any match identifies the provider.
    firmware: &'static [(&'static str, &'static str)],
    server: &'static str,
    /// Header that carries the session token, which must be fetched first. Empty if no token is needed.
    token: &'static str,
    /// Empty if the region is derived from the zone.
    region: &'static str,
    zone: &'static str,
    id: &'static str,
    /// The user-assigned instance name. Empty if the service does not provide it.
    instance_name: &'static str,
    instance_type: &'static str,
}

const OPENSTACK: Cloud = Cloud {
    name: "openstack",
    firmware: &[
        ("product_name", "OpenStack"),
        ("chassis_asset_tag", "OpenStack"),
        ("chassis_asset_tag", "OpenTelekomCloud"),
        ("chassis_asset_tag", "SAP CCloud VM"),
    ],
    server: "http://169.254.169.254",
    token: "",
    region: "openstack/latest/meta_data.json#/region_id",
    zone: "openstack/latest/meta_data.json#/availability_zone",
    id: "openstack/latest/meta_data.json#/uuid",
    instance_name: "openstack/latest/meta_data.json#/name",
    instance_type: "openstack/latest/meta_data.json#/instance_type",
};

const CLOUDS: &[Cloud] = &[
    Cloud {
        name: "aws",
        // The second entry matches Xen instances.
        firmware: &[("sys_vendor", "Amazon EC2"), ("bios_version", "amazon")],
        server: "http://169.254.169.254",
        token: "X-aws-ec2-metadata-token",
        region: "latest/meta-data/placement/region",
        zone: "latest/meta-data/placement/availability-zone",
        id: "latest/meta-data/instance-id",
        instance_name: "",
        instance_type: "latest/meta-data/instance-type",
    },
    Cloud {
        name: "gcp",
        firmware: &[("product_name", "Google Compute Engine"), ("product_serial", "GoogleCloud-")],
        server: "http://169.254.169.254",
        token: "",
        region: "",
        zone: "computeMetadata/v1/instance/zone",
        id: "computeMetadata/v1/instance/id",
        instance_name: "computeMetadata/v1/instance/name",
        instance_type: "computeMetadata/v1/instance/machine-type",
    },
    Cloud {
        name: "azure",
        firmware: &[("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77")],
        server: "http://169.254.169.254",
        token: "",
        region: "metadata/instance/compute?api-version=2021-02-01#/location",
        zone: "metadata/instance/compute?api-version=2021-02-01#/zone",
        id: "metadata/instance/compute?api-version=2021-02-01#/vmId",
        instance_name: "metadata/instance/compute?api-version=2021-02-01#/name",
        instance_type: "metadata/instance/compute?api-version=2021-02-01#/vmSize",
    },
    Cloud {
        name: "alibaba_cloud",
        firmware: &[("sys_vendor", "Alibaba Cloud"), ("product_name", "Alibaba Cloud ECS")],
        server: "http://100.100.100.200",
        token: "X-aliyun-ecs-metadata-token",
        region: "latest/meta-data/region-id",
        zone: "latest/meta-data/zone-id",
        id: "latest/meta-data/instance-id",
        instance_name: "latest/meta-data/instance/instance-name",
        instance_type: "latest/meta-data/instance/instance-type",
    },
    Cloud {
        name: "tencent_cloud",
        firmware: &[("sys_vendor", "Tencent Cloud")],
        server: "http://metadata.tencentyun.com",
        token: "",
        region: "latest/meta-data/placement/region",
        zone: "latest/meta-data/placement/zone",
        id: "latest/meta-data/instance-id",
        instance_name: "latest/meta-data/instance-name",
        instance_type: "latest/meta-data/instance/instance-type",
    },
    Cloud { name: "huawei_cloud", firmware: &[("chassis_asset_tag", "HUAWEICLOUD")], ..OPENSTACK },
    OPENSTACK,
];

impl Cloud {
    /// Detects the cloud provider that this host runs on.
    pub(super) fn detect() -> Option<&'static Self> {
        Self::detect_from(Path::new(DMI_DIR))
    }

    fn detect_from(firmware: &Path) -> Option<&'static Self> {
        let is_match = |(file, part): &(&str, &str)| {
            std::fs::read_to_string(firmware.join(file)).is_ok_and(|text| text.contains(part))
        };
        CLOUDS.iter().find(|cloud| cloud.firmware.iter().any(is_match))
    }

    /// Fetches this machine's metadata, with its region and zone as parents.
    pub(super) async fn describe(&self) -> anyhow::Result<Resource> {
        let machine = self.fetch_metadata(self.server).await;
        machine.with_context(|| {
            let Self { name, server, .. } = self;
            format!(
                "failed to query the {name} metadata service at {server} (disable with \
                 discovery.metadata_service = false)"
            )
        })
    }

    async fn fetch_metadata(&self, server: &str) -> anyhow::Result<Resource> {
        let mut service = MetadataClient::open(server, self.token).await?;
        let id = service.get(self.id).await?;
        ensure!(!id.is_empty(), "the response has no instance ID");
        let zone = last_segment(service.get(self.zone).await?);
        let region = match (self.region, zone.rsplit_once('-')) {
            ("", Some((region, _))) => region.to_owned(),
            (path, _) => service.get(path).await?,
        };
        // Azure zones are just numbers within a region.
        let is_number = !zone.is_empty() && zone.bytes().all(|byte| byte.is_ascii_digit());
        let zone = if is_number { format!("{region}-{zone}") } else { zone };
        let name = service.get(self.instance_name).await?;
        let instance_type = last_segment(service.get(self.instance_type).await?);
        let parents =
            [(Kind::Region, region), (Kind::Az, zone)].into_iter().filter(|(_, key)| !key.is_empty());
        let attributes = [("cloud", self.name.to_owned()), ("type", instance_type)];
        Ok(Resource {
            key: Some(ResourceKey { kind: Kind::Chost as u32, key: id.clone() }),
            // The name may not be unique.
            detail: if name.is_empty() { String::new() } else { id.clone() },
            name: if name.is_empty() { id } else { name },
            parents: parents.map(|(kind, key)| ResourceKey { kind: kind as u32, key }).collect(),
            attributes: attributes.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
            ..Resource::default()
        })
    }
}

/// Returns the last path segment. Google returns values like `projects/77/zones/europe-west1-b`.
fn last_segment(text: String) -> String {
    text.rsplit_once('/').map_or_else(|| text.clone(), |(_, last)| last.to_owned())
}

struct MetadataClient {
    client: Client,
    server: String,
    /// Name and value of the token header.
    token: Option<(&'static str, String)>,
    /// Cached responses, since one response can hold several values.
    responses: HashMap<&'static str, String>,
}

impl MetadataClient {
    async fn open(server: &str, token: &'static str) -> anyhow::Result<Self> {
        // A proxy cannot reach the service, and no other server may respond in its place.
        let client = http::direct(http::builder()).build()?;
        let mut service = Self { client, server: server.to_owned(), token: None, responses: HashMap::new() };
        if !token.is_empty() {
            let request = service.client.put(format!("{server}/latest/api/token"));
            let request = request.header(format!("{token}-ttl-seconds"), TOKEN_TTL_SECS);
            let BufferedResponse { status, body, .. } = read(request.timeout(RESPONSE_TIMEOUT)).await?;
            ensure!(status.is_success(), "token request failed: {status}");
            service.token = Some((token, String::from_utf8(body)?));
        }
        Ok(service)
    }

    /// Returns the value at a path, or an empty string if the provider has none.
    async fn get(&mut self, path: &'static str) -> anyhow::Result<String> {
        if path.is_empty() {
            return Ok(String::new());
        }
        let (path, pointer) = path.split_once('#').unwrap_or((path, ""));
        if !self.responses.contains_key(path) {
            // Google and Azure require these headers as protection against SSRF. Other providers ignore them.
            let mut request = self.client.get(format!("{}/{path}", self.server));
            request = request.header("Metadata-Flavor", "Google").header("Metadata", "true");
            if let Some((name, token)) = &self.token {
                request = request.header(*name, token);
            }
            let BufferedResponse { status, body, .. } = read(request.timeout(RESPONSE_TIMEOUT)).await?;
            ensure!(
                status.is_success() || status == StatusCode::NOT_FOUND,
                "request for {path} returned {status}"
            );
            let text = if status.is_success() { String::from_utf8(body)? } else { String::new() };
            self.responses.insert(path, text);
        }
        let response = self.responses.get(path).map_or("", |response| response.trim());
        if pointer.is_empty() || response.is_empty() {
            return Ok(response.to_owned());
        }
        let json: Value =
            serde_json::from_str(response).with_context(|| format!("{path} is not valid JSON"))?;
        Ok(json.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned())
    }
}

#[cfg(test)]
mod tests;
