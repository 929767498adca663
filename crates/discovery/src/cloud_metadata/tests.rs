//! Tests against mock metadata services that follow each provider's documentation.

use super::{
    super::{http::serve_strings, json::JsonResource},
    *,
};

/// Queries a mock service that serves `paths` and requires `header` on every request.
async fn describe(
    cloud: &str,
    header: &'static str,
    paths: &'static [(&'static str, &'static str)],
) -> anyhow::Result<Value> {
    let (address, _serving) = serve_strings(move |head, _| {
        let (first, headers) = head.split_once('\n').unwrap();
        if first.starts_with("put /latest/api/token") {
            return if headers.contains("-token-ttl-seconds: ") { Ok("t1".to_owned()) } else { Err(400) };
        }
        if !headers.contains(header) {
            return Err(401);
        }
        let path = first.split(' ').nth(1).unwrap();
        let found = paths.iter().find(|(known, _)| known.to_lowercase() == path);
        found.map(|(_, text)| text.to_string()).ok_or(404)
    })
    .await;
    let cloud = CLOUDS.iter().find(|known| known.name == cloud).unwrap();
    let machine = cloud.fetch_metadata(&format!("http://{address}")).await?;
    Ok(serde_json::to_value(JsonResource::from(machine))?)
}

/// `expected` holds the key, name, region, zone and type.
async fn check(
    cloud: &str,
    header: &'static str,
    paths: &'static [(&'static str, &'static str)],
    expected: [&str; 5],
) {
    let machine = describe(cloud, header, paths).await.unwrap();
    let actual = ["/key", "/name", "/parents/region", "/parents/az", "/attributes/type"];
    let actual = actual.map(|pointer| machine.pointer(pointer).and_then(Value::as_str).unwrap_or_default());
    assert_eq!(actual, expected, "{cloud}");
    assert_eq!(machine["attributes"]["cloud"], cloud);
}

#[tokio::test]
async fn each_cloud_reports_region_zone_id_and_type() {
    check(
        "aws",
        "x-aws-ec2-metadata-token: t1",
        &[
            ("/latest/meta-data/placement/region", "eu-central-1"),
            ("/latest/meta-data/placement/availability-zone", "eu-central-1a"),
            ("/latest/meta-data/instance-id", "i-0af01c0123456789a"),
            ("/latest/meta-data/instance-type", "t3.medium"),
        ],
        ["i-0af01c0123456789a", "i-0af01c0123456789a", "eu-central-1", "eu-central-1a", "t3.medium"],
    )
    .await;
    check(
        "gcp",
        "metadata-flavor: google",
        &[
            ("/computeMetadata/v1/instance/zone", "projects/77/zones/europe-west1-b"),
            ("/computeMetadata/v1/instance/id", "4520031799277581759"),
            ("/computeMetadata/v1/instance/name", "shop-1"),
            ("/computeMetadata/v1/instance/machine-type", "projects/77/machineTypes/e2-medium"),
        ],
        ["4520031799277581759", "shop-1", "europe-west1", "europe-west1-b", "e2-medium"],
    )
    .await;
    check(
        "alibaba_cloud",
        "x-aliyun-ecs-metadata-token: t1",
        &[
            ("/latest/meta-data/region-id", "cn-hangzhou"),
            ("/latest/meta-data/zone-id", "cn-hangzhou-i"),
            ("/latest/meta-data/instance-id", "i-bp13znx0m0me8cquu"),
            ("/latest/meta-data/instance/instance-name", "shop-1"),
            ("/latest/meta-data/instance/instance-type", "ecs.g6e.large"),
        ],
        ["i-bp13znx0m0me8cquu", "shop-1", "cn-hangzhou", "cn-hangzhou-i", "ecs.g6e.large"],
    )
    .await;
    check(
        "tencent_cloud",
        "",
        &[
            ("/latest/meta-data/placement/region", "ap-guangzhou"),
            ("/latest/meta-data/placement/zone", "ap-guangzhou-3"),
            ("/latest/meta-data/instance-id", "ins-7"),
            ("/latest/meta-data/instance-name", "shop-1"),
        ],
        ["ins-7", "shop-1", "ap-guangzhou", "ap-guangzhou-3", ""],
    )
    .await;
}

#[tokio::test]
async fn metadata_is_read_from_a_single_json_document() {
    check(
        "azure",
        "metadata: true",
        &[(
            "/metadata/instance/compute?api-version=2021-02-01",
            r#"{ "location": "westeurope", "zone": "2", "vmId": "02aab8a4", "name": "shop-1",
                "vmSize": "Standard_A3", "subscriptionId": "8d10da13", "tagsList": [] }"#,
        )],
        ["02aab8a4", "shop-1", "westeurope", "westeurope-2", "Standard_A3"],
    )
    .await;
    check(
        "huawei_cloud",
        "",
        &[(
            "/openstack/latest/meta_data.json",
            r#"{ "uuid": "ca9e8b7c", "availability_zone": "eu-west-101a", "region_id": "eu-west-101",
                "instance_type": "s3.medium.2", "name": "shop-1", "meta": { "vpc_id": "3b6c" } }"#,
        )],
        ["ca9e8b7c", "shop-1", "eu-west-101", "eu-west-101a", "s3.medium.2"],
    )
    .await;
}

#[tokio::test]
async fn refused_request_or_missing_id_is_an_error() {
    let error = describe("gcp", "another header", &[]).await.unwrap_err().to_string();
    assert!(error.contains("computeMetadata/v1/instance/id returned 401"), "{error}");
    let error = describe("gcp", "", &[]).await.unwrap_err().to_string();
    assert!(error.contains("has no instance ID"), "{error}");
}

#[test]
fn cloud_is_detected_from_firmware() {
    let check = |files: &[(&str, &str)], expected: Option<&str>| {
        let dir = tempfile::tempdir().unwrap();
        for (file, text) in files {
            std::fs::write(dir.path().join(file), format!("{text}\n")).unwrap();
        }
        assert_eq!(Cloud::detect_from(dir.path()).map(|cloud| cloud.name), expected, "{files:?}");
    };
    check(&[("sys_vendor", "Amazon EC2"), ("product_name", "t3.medium")], Some("aws"));
    check(&[("sys_vendor", "Xen"), ("bios_version", "4.11.amazon")], Some("aws"));
    check(&[("sys_vendor", "Google"), ("product_name", "Google Compute Engine")], Some("gcp"));
    let azure = "7783-7084-3265-9085-8269-3286-77";
    check(&[("sys_vendor", "Microsoft Corporation"), ("chassis_asset_tag", azure)], Some("azure"));
    check(&[("sys_vendor", "Tencent Cloud"), ("product_name", "CVM")], Some("tencent_cloud"));
    check(&[("product_name", "OpenStack Nova"), ("chassis_asset_tag", "HUAWEICLOUD")], Some("huawei_cloud"));
    check(&[("sys_vendor", "OpenStack Foundation"), ("product_name", "OpenStack Nova")], Some("openstack"));
    // On-premises servers and laptops make no metadata requests.
    check(&[("sys_vendor", "Dell Inc."), ("product_name", "PowerEdge R640")], None);
    check(&[("sys_vendor", "Google"), ("product_name", "Lulu")], None);
    check(&[("sys_vendor", "Microsoft Corporation"), ("product_name", "Virtual Machine")], None);
    check(&[("sys_vendor", "QEMU")], None);
    check(&[], None);
}
