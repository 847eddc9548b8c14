//! Moving all masters, IPv6, and addresses that cannot work.

use anyhow::Result;
use tepui_proto::address::join;
use tepui_testkit::{Prerequisite, require, reserve_port};

use super::{AGENT, Site, hang_up};

#[tokio::test]
async fn a_secure_cluster_moves_to_ipv6_with_its_writes_and_tasks() -> Result<()> {
    let is_met = std::net::TcpListener::bind("[::1]:0").is_ok();
    let has_ipv6 = require(Prerequisite::Probed { what: "IPv6 on loopback", is_met });
    let host = if has_ipv6 { "::1" } else { "127.0.0.2" };
    let ports = [(); 3].map(|()| (reserve_port(), reserve_port()));
    let list = |host| ports.map(|(_, api)| join(host, api)).join(",");
    let mut site = Site::new(list("127.0.0.1"))?;
    let start = |site: &Site, id: usize, ip: &str| {
        let role = match id {
            1 => "--bootstrap --secure".to_owned(),
            _ => format!("--join 127.0.0.1:{} --token-file token{id}", ports[0].1),
        };
        let (peer, api) = ports[id - 1];
        site.start_master(id, &format!("--ip {ip} --port {api} --peer-port {peer} {role}"))
    };
    let mut masters = vec![start(&site, 1, "127.0.0.1")?];
    masters[0].wait_for("master started").await?;
    for id in [2, 3] {
        site.write(&format!("token{id}"), &site.run_until("tepui token create --master", "").await?)?;
        masters.push(start(&site, id, "127.0.0.1")?);
        masters[id - 1].wait_for("this replica is a member").await?;
    }
    site.write("token", &site.run_until("tepui token create --agent", "").await?)?;
    let configure = |site: &Site| site.write("agent.toml", &format!("[agent]\nmasters = {:?}", site.masters));
    configure(&site)?;
    let agent =
        site.start(&format!("{AGENT} --work-dir a --ip {host} --token-file token --config agent.toml"))?;
    let _task = site.start_task().await?;

    let moves =
        [1, 2, 3].map(|id| format!("{id}={}/{}", join(host, ports[id - 1].0), ports[id - 1].1)).join(",");
    site.assert_fails(&format!("tepui raft readdress --work-dir m1 {moves}"), "in use").await;
    // Master 3 misses the last write, and then forms the majority with master 2.
    masters.pop();
    site.run_until("tepui secret set last-write --from-file hold", "").await?;
    masters.clear();
    site.assert_fails("tepui raft readdress --work-dir m1 4=m4:1/2", "4 is not among the members").await;
    site.assert_fails("tepui raft readdress --work-dir m1 1=m:1/2,2=m:1/2", "two members").await;
    site.masters = list(host);
    for id in [3, 2] {
        site.run(&format!("tepui raft readdress --work-dir m{id} {moves}")).await?;
        masters.push(start(&site, id, host)?);
    }
    site.run_until("tepui secret list", "last-write").await?;
    // The leader brings a master that was not readdressed up to date.
    let _late = start(&site, 1, host)?;
    configure(&site)?;
    hang_up(&agent)?;
    site.run_until(&format!("tepui run --masters {} -- echo moved", join(host, ports[0].1)), "moved").await?;
    site.run_until("tepui tasks -o json", "TASK_RUNNING").await?;
    for master in &masters {
        master.wait_for("the new addresses of the members are committed").await?;
    }
    assert!(!site.path("m2/raft/readdress").exists());
    Ok(())
}

#[tokio::test]
async fn addresses_that_cannot_work_name_their_cause() -> Result<()> {
    let (peer, api) = (reserve_port(), reserve_port());
    let site = Site::new(String::new())?;
    for (flags, expected) in [
        ("master --node-id 1 --masters localhost:1", "only agents and clients take host:port"),
        ("master --node-id 1 --port 5060", "port 5060 is given twice"),
        ("agent --masters 1=localhost:1/2", "an agent needs HOST:API_PORT"),
        ("agent --masters ::1:1", "[fd00::1]:5050"),
    ] {
        site.assert_fails(&format!("tepui {flags} --work-dir unused"), expected).await;
    }
    let flags = format!("--node-id 1 --bootstrap --port {api} --peer-port {peer}");
    let master = site.start_master(1, &flags)?;
    master.wait_for("master started").await?;
    let agent = site.start(&format!("{AGENT} --work-dir a --masters 127.0.0.1:{peer}"))?;
    agent.wait_for("this is a master's peer port").await?;
    let joining =
        site.start_master(2, &format!("--port 0 --peer-port {} --join 127.0.0.1:{api}", reserve_port()))?;
    joining.wait_for("must be the peer port").await?;
    drop(master);
    let master = site.start_master(1, &format!("{flags} --masters 1=localhost:{peer}/{api}"))?;
    let log = master.wait_for("--masters is ignored").await?;
    assert!(log.contains(&format!("1 at 127.0.0.1:{peer}")), "{log}");
    Ok(())
}
