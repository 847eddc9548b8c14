//! Tests of parsing Docker parameters.

use super::*;

fn parse(parameters: &str) -> Result<ContainerOptions, UnsupportedFeature> {
    let pairs = parameters.split(' ').filter_map(|pair| pair.split_once('='));
    let parameters =
        pairs.map(|(key, value)| v1::Parameter { key: Some(key.into()), value: Some(value.into()) });
    let (image, parameters) = (Some("app".to_owned()), parameters.collect());
    let docker = Some(v1::container_info::DockerInfo { image, parameters, ..Default::default() });
    ContainerOptions::parse(Some(&v1::ContainerInfo { docker, ..Default::default() }))
}

#[test]
fn the_parameters_of_mesos_compose_and_airflow_are_accepted() {
    let options = parse(
        "volume-driver=local net-alias=web ulimit=memlock=-1:-1 device=/dev/dri gpus=device=1 runtime=runc \
         security-opt=seccomp=unconfined memory-swap=0 cpu-shares=0 volume=/a.sock:/var/run/docker.sock",
    )
    .unwrap();
    let devices: Vec<_> = options.devices.iter().map(|device| &device.host_path).collect();
    assert_eq!(devices, ["/dev/dri", "/dev/nvidia1", "/dev/nvidiactl", "/dev/nvidia-uvm"]);
    assert_eq!((options.ulimits[0].soft(), options.volumes[0].host_path()), (u64::MAX, "/a.sock"));
    assert!(options.seccomp_unconfined && options.network.aliases == ["web"]);
}

#[test]
fn capabilities_combine_in_any_order() {
    for (parameters, expected) in [
        ("", 0xa804_25fb),
        ("cap-add=cap_net_admin cap-drop=CHOWN", 0xa804_35fa),
        ("cap-add=CHOWN cap-drop=all", 1),
        ("cap-drop=CHOWN cap-add=ALL", !1),
    ] {
        let capabilities = parse(parameters).unwrap().capabilities;
        assert_eq!(capabilities.bounding_set(CapabilityOptions::docker_defaults()), expected, "{parameters}");
    }
}

#[test]
fn an_invalid_parameter_is_refused_by_name_and_without_its_value() {
    let cases = "Privileged=yes cap-add=UNKNOWN volume=../a:/a volume=a:/a/../b volume=a:/a:rshared env=hunter2 \
                 device=/dev/../etc device=/dev/sda:r sysctl=vm.swappiness=1 add-host=a\nb:::1 tmpfs=/a:suid \
                 ulimit=nofile=2:1 shm-size=99999999999g volume-driver=rbd security-opt=no-new-privileges=false";
    for case in cases.split(' ') {
        let (message, (key, value)) =
            (parse(case).err().expect(case).to_string(), case.split_once('=').unwrap());
        assert!(message.contains(&format!("'{key}'")) && !message.contains(value), "{message}");
    }
}
