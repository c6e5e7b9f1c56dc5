//! A gateway that exposes 999 sensors to Serf's commands, although the sensors are not Serf nodes.
//!
//! Run `cargo run --example sensors 127.0.0.1:7373`, then try `serf members -tag site=north`, `serf query temperature`,
//! `serf join 10.0.9.9`, `serf force-leave sensor-007` or `serf tags -set floor=2`. `serf leave` stops the gateway.

use std::error::Error;
use std::net::IpAddr;

use serfling::backend::{Backend, Cluster, Query, Server, ServerOptions};
use serfling::{Member, Tags};

const SENSOR_COUNT: u16 = 999;
/// Every member must have a port, although nothing connects to the sensors.
const MEMBER_PORT: u16 = 4000;

fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().skip(1).collect::<Vec<_>>())
}

pub(crate) fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let rpc_address = args.first().map_or("127.0.0.1:7373", String::as_str);
    let gateway = Member::alive("gateway", [10, 0, 255, 1].into(), MEMBER_PORT);
    let mut server = Server::new(ServerOptions::new(rpc_address.parse()?), gateway, Gateway)?;
    server.update(|_, cluster| {
        for number in 1..=SENSOR_COUNT {
            let [high_octet, low_octet] = number.to_be_bytes();
            let ip = [10, 0, high_octet, low_octet].into();
            let site = ["north", "south"][usize::from(number % 2)];
            let sensor = Member::alive(format!("sensor-{number:03}"), ip, MEMBER_PORT);
            cluster.upsert(sensor.with_tags([("site", site)].into()));
        }
    });
    while !server.is_stopped() {
        server.turn(None)?;
    }
    Ok(())
}

struct Gateway;

impl Backend for Gateway {
    /// The gateway already has every sensor's reading, so all responses are available immediately.
    fn query(&mut self, cluster: &mut Cluster, query: Query) {
        if query.name() == "temperature" {
            for sensor in query.targets() {
                cluster.respond(&query, sensor, "21.5");
            }
        }
        cluster.finish(query);
    }

    /// Adds the sensor at an IP address.
    fn join(&mut self, cluster: &mut Cluster, address: &str) -> Result<(), String> {
        let ip: IpAddr = address.parse().map_err(|error| format!("{error}"))?;
        cluster.upsert(Member::alive(format!("sensor-{ip}"), ip, MEMBER_PORT));
        Ok(())
    }

    fn force_leave(&mut self, _: &Member) -> Result<(), String> {
        Ok(())
    }

    fn set_tags(&mut self, _: &Tags) -> Result<(), String> {
        Ok(())
    }
}
