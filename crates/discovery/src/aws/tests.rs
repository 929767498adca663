//! Tests against a fake AWS API for one region.

use metaflow_aws::Session;
use serde_json::json;
use tokio::sync::mpsc;

use super::{super::http::serve_strings, *};

/// Responses keyed by lowercase action.
const RESPONSES: &[(&str, &str)] = &[
    (
        "getcalleridentity",
        "<r xmlns='https://sts.amazonaws.com/doc/2011-06-15/'><GetCallerIdentityResult><Account>77</Account>
        </GetCallerIdentityResult></r>",
    ),
    (
        "describeinstances",
        "<r><reservationSet><item><instancesSet>
            <item>
                <instanceId>i-1</instanceId><instanceState><name>running</name></instanceState>
                <instanceType>t3.medium</instanceType><subnetId>subnet-a</subnetId><vpcId>vpc-1</vpcId>
                <placement><availabilityZone>eu-central-1a</availabilityZone><hostId>h-1</hostId></placement>
                <networkInterfaceSet><item>
                    <privateIpAddress>10.1.0.4</privateIpAddress>
                    <association><publicIp>203.0.113.7</publicIp></association>
                    <privateIpAddressesSet><item><privateIpAddress>10.1.0.99</privateIpAddress></item>
                    </privateIpAddressesSet>
                </item></networkInterfaceSet>
                <tagSet><item><key>Name</key><value>shop</value></item>
                    <item><key>team</key><value>a &amp; b</value></item></tagSet>
            </item>
            <item><instanceId>i-2</instanceId><instanceState><name>terminated</name></instanceState></item>
        </instancesSet></item></reservationSet></r>",
    ),
    (
        "describenatgateways",
        "<r><natGatewaySet><item><natGatewayId>nat-1</natGatewayId><natGatewayAddressSet><item>
            <privateIp>10.1.0.5</privateIp><publicIp>203.0.113.8</publicIp></item></natGatewayAddressSet>
        </item></natGatewaySet></r>",
    ),
    (
        "describesubnets&maxresults=1000&nexttoken=a%2bb%3d",
        "<r><subnetSet>
            <item><subnetId>subnet-b</subnetId><cidrBlock>10.1.1.0/24</cidrBlock></item>
        </subnetSet></r>",
    ),
    (
        "describesubnets",
        "<r><subnetSet>
            <item><subnetId>subnet-a</subnetId><vpcId>vpc-1</vpcId><cidrBlock>10.1.0.0/24</cidrBlock></item>
        </subnetSet><nextToken>a+b=</nextToken></r>",
    ),
    ("describevpcs", "<r><vpcSet><item><vpcId>vpc-1</vpcId></item></vpcSet></r>"),
    (
        "describeloadbalancers",
        "<r><DescribeLoadBalancersResult><LoadBalancers><member><LoadBalancerName>front</LoadBalancerName>
            <LoadBalancerArn>arn:aws:elb:eu-central-1:77:loadbalancer/app/front/5</LoadBalancerArn>
        </member></LoadBalancers></DescribeLoadBalancersResult></r>",
    ),
    (
        "describetags",
        "<r><DescribeTagsResult><TagDescriptions><member>
            <ResourceArn>arn:aws:elb:eu-central-1:77:loadbalancer/app/front/5</ResourceArn>
            <Tags><member><Key>team</Key><Value>edge</Value></member></Tags>
        </member></TagDescriptions></DescribeTagsResult></r>",
    ),
    (
        "describenetworkinterfaces",
        "<r><networkInterfaceSet>
            <item><privateIpAddress>10.1.0.200</privateIpAddress><description>ELB app/front/5</description>
            </item>
            <item><privateIpAddress>10.1.0.201</privateIpAddress><description>ELB old</description></item>
            <item><privateIpAddress>10.1.0.202</privateIpAddress><description>other</description></item>
        </networkInterfaceSet></r>",
    ),
    (
        "describedbinstances",
        "<r><DescribeDBInstancesResult><DBInstances><DBInstance><DBInstanceArn>db-1</DBInstanceArn>
            <DBInstanceIdentifier>shop-db</DBInstanceIdentifier><Engine>postgres</Engine>
            <DBInstanceClass>db.t3.medium</DBInstanceClass><Endpoint><Address>0x0a010007</Address></Endpoint>
            <TagList><Tag><Key>team</Key><Value>data</Value></Tag></TagList>
        </DBInstance></DBInstances></DescribeDBInstancesResult></r>",
    ),
];

#[tokio::test]
async fn resources_are_reported_with_tags_and_addresses() {
    let (address, _serving) = serve_strings(|head, _| {
        assert!(head.contains("/eu-central-1/") && head.contains("signature="), "{head}");
        let response =
            RESPONSES.iter().find(|(action, _)| head.starts_with(&format!("get /?action={action}")));
        response.map(|(_, response)| response.to_string()).ok_or(400)
    })
    .await;
    let client = Client(
        Session::with_key("eu-central-1", Some(format!("http://{address}")), "key", "secret").unwrap(),
    );
    let source = find_with(client, "eu-central-1").await.unwrap();
    assert_eq!(source.name(), "aws/77/eu-central-1");
    let (node, mut updates) = mpsc::channel(10);
    let mut report = Report::new(source.name().to_owned(), node, Arc::default());
    let watcher = tokio::spawn(async move { source.watch(&mut report).await });
    let resources = updates.recv().await.expect("AWS answers").resources.into_iter().map(JsonResource::from);
    let in_short = resources.map(|resource| {
        let resource = serde_json::to_value(resource).unwrap();
        format!(
            "{} {} {}",
            resource["key"].as_str().unwrap(),
            resource["name"].as_str().unwrap(),
            resource["places"]
        )
    });
    assert_eq!(
        in_short.collect::<Vec<_>>(),
        [
            r#"i-1 shop ["10.1.0.4","203.0.113.7"]"#,
            r#"nat-1 nat-1 ["10.1.0.5","203.0.113.8"]"#,
            r#"subnet-a subnet-a ["10.1.0.0/24"]"#,
            r#"subnet-b subnet-b ["10.1.1.0/24"]"#,
            "vpc-1 vpc-1 null",
            r#"app/front/5 front ["10.1.0.200"]"#,
            r#"old old ["10.1.0.201"]"#,
            r#"db-1 shop-db ["10.1.0.7"]"#,
        ]
    );
    watcher.abort();
}

#[test]
fn instance_matches_the_file_provider_format() {
    let (_, response) = RESPONSES[1];
    let document = Document::parse(response).unwrap();
    let client = Client(Session::with_key("eu-central-1", None, "key", "secret").unwrap());
    let aws = Aws { client, region: "eu-central-1".to_owned(), name: String::new() };
    let machine = items(items(document.root_element(), "reservationSet")[0], "instancesSet")[0];
    assert_eq!(
        serde_json::to_value(aws.resource("chost", machine, "instanceId")).unwrap(),
        json!({
            "kind": "chost", "key": "i-1", "name": "shop", "detail": "i-1",
            "parents": {
                "region": "eu-central-1", "az": "eu-central-1a", "vpc": "vpc-1", "subnet": "subnet-a",
                "hypervisor": "h-1",
            },
            "attributes": { "tag.team": "a & b" },
        })
    );
}
