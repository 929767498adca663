//! AWS discovery provider: lists a region's instances, load balancers, NAT gateways, databases and networks.
//!
//! Each resource has its tags, zone, VPC and subnet. An otherwise unknown address can at least be resolved to
//! its subnet.

mod client;

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use roxmltree::{Document, Node};

use super::{
    DiscoveryProvider, Report,
    json::{JsonResource, resolve_resources},
};
use client::{Api, Client, items, text};

/// Polling interval. AWS rate-limits API requests.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Number of load balancers per `DescribeTags` request.
const TAGS_BATCH_SIZE: usize = 20;

const STS: Api = Api("sts", "2011-06-15");
const EC2: Api = Api("ec2", "2016-11-15");
const RDS: Api = Api("rds", "2014-10-31");
const ELB: Api = Api("elasticloadbalancing", "2015-12-01");

struct Aws {
    client: Client,
    region: String,
    name: String,
}

pub(super) async fn find(region: &str) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
    find_with(Client(metaflow_aws::Session::new(region)?), region).await
}

async fn find_with(client: Client, region: &str) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
    // This call needs no permissions.
    let identity = client.request(&STS, &[("Action", "GetCallerIdentity")]).await?;
    let identity = Document::parse(&identity)?;
    let account = text(identity.root_element(), "GetCallerIdentityResult/Account");
    let (region, name) = (region.to_owned(), format!("aws/{account}/{region}"));
    Ok(Arc::new(Aws { client, region, name }))
}

#[tonic::async_trait]
impl DiscoveryProvider for Aws {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        loop {
            let mut resources = self.ec2_resources().await?;
            resources.extend(self.load_balancers().await?);
            resources.extend(self.databases().await?);
            let resources = resolve_resources(resources, report).await?;
            report.snapshot(resources).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Aws {
    /// Lists instances, NAT gateways, subnets and VPCs.
    async fn ec2_resources(&self) -> anyhow::Result<Vec<JsonResource>> {
        let mut resources = Vec::new();
        self.list("DescribeInstances", "reservationSet", |reservation| {
            let machines = items(reservation, "instancesSet").into_iter();
            resources.extend(
                machines.filter(|machine| text(*machine, "instanceState/name") != "terminated").map(
                    |machine| {
                        let mut resource = self.resource("chost", machine, "instanceId");
                        for interface in items(machine, "networkInterfaceSet") {
                            // Skip an interface's secondary addresses, which mostly belong to pods.
                            resource.add_address(text(interface, "privateIpAddress"));
                            resource.add_address(text(interface, "association/publicIp"));
                            for address in items(interface, "ipv6AddressesSet") {
                                resource.add_address(text(address, "ipv6Address"));
                            }
                        }
                        resource.with_attribute("type", text(machine, "instanceType"))
                    },
                ),
            );
        })
        .await?;
        self.list("DescribeNatGateways", "natGatewaySet", |gateway| {
            if text(gateway, "state") == "deleted" {
                return;
            }
            let mut resource = self.resource("natgw", gateway, "natGatewayId");
            for address in items(gateway, "natGatewayAddressSet") {
                resource.add_address(text(address, "privateIp"));
                resource.add_address(text(address, "publicIp"));
            }
            resources.push(resource);
        })
        .await?;
        self.list("DescribeSubnets", "subnetSet", |subnet| {
            let mut resource = self.resource("subnet", subnet, "subnetId");
            resource.add_address(text(subnet, "cidrBlock"));
            for network in items(subnet, "ipv6CidrBlockAssociationSet") {
                resource.add_address(text(network, "ipv6CidrBlock"));
            }
            resources.push(resource);
        })
        .await?;
        self.list("DescribeVpcs", "vpcSet", |vpc| resources.push(self.resource("vpc", vpc, "vpcId"))).await?;
        Ok(resources)
    }

    async fn load_balancers(&self) -> anyhow::Result<Vec<JsonResource>> {
        // Keyed by ARN suffix, which also appears on their network interfaces.
        let mut resources: BTreeMap<String, JsonResource> = BTreeMap::new();
        let mut arns = Vec::new();
        let params = [("Action", "DescribeLoadBalancers")];
        let take = |page: Node<'_, '_>| {
            for balancer in items(page, "DescribeLoadBalancersResult/LoadBalancers") {
                let arn = text(balancer, "LoadBalancerArn");
                let key = arn_suffix(arn);
                let resource = JsonResource::new("lb", key, text(balancer, "LoadBalancerName"));
                let resource =
                    resource.with_parent("region", &self.region).with_parent("vpc", text(balancer, "VpcId"));
                resources.insert(key.to_owned(), resource);
                arns.push(arn.to_owned());
            }
        };
        let next = ("Marker", "DescribeLoadBalancersResult/NextMarker");
        self.client.list(&ELB, &params, next, take).await?;
        for some in arns.chunks(TAGS_BATCH_SIZE) {
            let names: Vec<_> =
                (1..=some.len()).map(|number| format!("ResourceArns.member.{number}")).collect();
            let mut params = vec![("Action", "DescribeTags")];
            params.extend(names.iter().map(String::as_str).zip(some.iter().map(String::as_str)));
            let response = self.client.request(&ELB, &params).await?;
            for tagged in
                items(Document::parse(&response)?.root_element(), "DescribeTagsResult/TagDescriptions")
            {
                if let Some(resource) = resources.get_mut(arn_suffix(text(tagged, "ResourceArn"))) {
                    add_tags(resource, &items(tagged, "Tags"));
                }
            }
        }
        self.list("DescribeNetworkInterfaces", "networkInterfaceSet", |interface| {
            let Some(key) = text(interface, "description").strip_prefix("ELB ") else { return };
            // Classic load balancers are found only through their interfaces.
            let resource = resources.entry(key.to_owned()).or_insert_with(|| {
                JsonResource::new("lb", key, key)
                    .with_parent("region", &self.region)
                    .with_parent("vpc", text(interface, "vpcId"))
            });
            resource.add_address(text(interface, "privateIpAddress"));
            resource.add_address(text(interface, "association/publicIp"));
        })
        .await?;
        Ok(resources.into_values().collect())
    }

    async fn databases(&self) -> anyhow::Result<Vec<JsonResource>> {
        let mut resources = Vec::new();
        let params = [("Action", "DescribeDBInstances")];
        let take = |page: Node<'_, '_>| {
            resources.extend(items(page, "DescribeDBInstancesResult/DBInstances").into_iter().map(
                |database| {
                    let key = text(database, "DBInstanceArn");
                    let mut resource =
                        JsonResource::new("chost", key, text(database, "DBInstanceIdentifier"))
                            .with_parent("region", &self.region)
                            .with_parent("az", text(database, "AvailabilityZone"))
                            .with_parent("vpc", text(database, "DBSubnetGroup/VpcId"))
                            .with_attribute("type", text(database, "DBInstanceClass"))
                            .with_attribute("engine", text(database, "Engine"));
                    // A hostname, whose address changes on failover.
                    resource.add_address(text(database, "Endpoint/Address"));
                    add_tags(&mut resource, &items(database, "TagList"));
                    resource
                },
            ));
        };
        self.client.list(&RDS, &params, ("Marker", "DescribeDBInstancesResult/Marker"), take).await?;
        Ok(resources)
    }

    /// Passes every item of a paginated EC2 list to `take`.
    async fn list(&self, action: &str, list: &str, mut take: impl FnMut(Node<'_, '_>)) -> anyhow::Result<()> {
        let params = [("Action", action), ("MaxResults", "1000")];
        let take = |page: Node<'_, '_>| items(page, list).into_iter().for_each(&mut take);
        self.client.list(&EC2, &params, ("NextToken", "nextToken"), take).await
    }

    /// Builds an EC2 resource with its tags and location.
    fn resource(&self, kind: &str, node: Node<'_, '_>, key: &str) -> JsonResource {
        let zone = [text(node, "placement/availabilityZone"), text(node, "availabilityZone")].concat();
        let mut resource = JsonResource::new(kind, text(node, key), "")
            .with_parent("region", &self.region)
            .with_parent("az", &zone)
            .with_parent("hypervisor", text(node, "placement/hostId"));
        for (parent, id) in [("vpc", "vpcId"), ("subnet", "subnetId")] {
            if parent != kind {
                resource = resource.with_parent(parent, text(node, id));
            }
        }
        add_tags(&mut resource, &items(node, "tagSet"));
        resource
    }
}

/// Returns the part after `loadbalancer/` in an ARN such as
/// `arn:aws:elasticloadbalancing:eu-central-1:77:loadbalancer/app/front/50dc6c49`.
fn arn_suffix(arn: &str) -> &str {
    arn.split_once(":loadbalancer/").map_or(arn, |(_, name)| name)
}

/// Adds tags to a resource. The AWS services capitalize the element names differently.
fn add_tags(resource: &mut JsonResource, tags: &[Node<'_, '_>]) {
    for tag in tags {
        let [name, value] =
            [["key", "Key"], ["value", "Value"]].map(|names| names.map(|name| text(*tag, name)).concat());
        resource.add_tag(&name, value);
    }
}

#[cfg(test)]
mod tests;
