//! Tests of the warm pool: a command that reuses the runtime directory, cgroups and shim of an earlier one has the same
//! guarantees as any other.

use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui_proto::v1;
use v1::TaskState as State;
use v1::task_status::Reason;

use crate::isolation::{has, place_of, sized};
use crate::master::{Master, PATIENCE, shell};
use crate::rig::{Rig, lines, wait_for};

/// An agent that runs many short commands in a row.
struct Busy {
    master: Master,
    rig: Rig,
    launches: u64,
    /// Shell command of the short tasks.
    short: &'static str,
    /// The agent's parent cgroups that have been observed so far.
    groups: Vec<PathBuf>,
}

/// A running command.
struct Running {
    name: String,
    container_id: String,
    supervisor: i32,
}

fn runs(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

impl Busy {
    async fn start() -> Self {
        let master = Master::start().await;
        let rig = Rig::start(&master).await;
        master.registration(1).await;
        Self { master, rig, launches: 0, short: "echo short; exit 3", groups: Vec::new() }
    }

    async fn launch(&mut self, line: &str) -> String {
        self.launches += 1;
        let name = format!("t{}", self.launches);
        self.master.run(sized(shell(&name, line), "mem", 16.0), self.launches).await;
        name
    }

    async fn running(&mut self, name: String) -> Running {
        let container = self.master.update(&name, State::TaskRunning).await.container_status.unwrap();
        let supervisor = container.executor_pid().cast_signed();
        let container_id = container.container_id.unwrap().value.unwrap();
        let places = ["cpu limits", "memory limits"].into_iter().filter_map(place_of);
        let agents = places.flat_map(|root| fs::read_dir(root).into_iter().flatten().flatten());
        self.groups
            .extend(agents.map(|agent| agent.path()).filter(|agent| agent.join(&container_id).exists()));
        Running { name, container_id, supervisor }
    }

    /// Runs enough short commands at once that the agent fills its warm pool.
    async fn warm_up(&mut self) {
        for _ in 0..12 {
            self.launch(self.short).await;
        }
        let last = self.launch(self.short).await;
        let ended = self.master.update(&last, State::TaskFailed).await;
        assert_eq!(ended.message(), "command exited with status 3");
    }

    /// Launches a command in a reused container. This depends on timing, so it may take several attempts.
    async fn in_spare(&mut self, line: &str) -> Running {
        let line = format!("until [ -e go ]; do sleep 0.01; done; {line}");
        let deadline = Instant::now() + PATIENCE;
        loop {
            self.warm_up().await;
            let name = self.launch(&line).await;
            let one = self.running(name).await;
            let record = self.rig.work_dir().join("meta/containers").join(&one.container_id).join("started");
            if fs::read_to_string(record).unwrap().contains("earlier") {
                fs::write(self.rig.sandbox(&one.name).join("go"), "").unwrap();
                return one;
            }
            self.master.kill(&one.name, 0).await;
            self.master.update(&one.name, State::TaskKilled).await;
            assert!(Instant::now() < deadline, "no container was ever reused");
        }
    }

    async fn nothing_is_left(&self) {
        wait_for("no process", || self.rig.processes().is_empty().then_some(())).await;
        wait_for("no runtime directory", || (self.rig.containers() == 0).then_some(())).await;
        let all = self.groups.iter().flat_map(|agent| fs::read_dir(agent).unwrap().flatten());
        let left: Vec<_> = all.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
        assert_eq!(left, Vec::<PathBuf>::new());
    }
}

#[tokio::test]
async fn a_command_in_a_reused_container_has_its_own_sandbox_environment_and_cgroups() {
    let mut busy = Busy::start().await;
    let line = "echo $MESOS_TASK_ID $TEPUI_CONTAINER_ID; ls /proc/$$/fd >open; cat /proc/$$/cgroup >groups";
    let one = busy.in_spare(line).await;
    busy.master.update(&one.name, State::TaskFinished).await;
    let read = |file| fs::read_to_string(busy.rig.sandbox(&one.name).join(file)).unwrap();
    assert_eq!(read("stdout"), format!("{} {}\n", one.name, one.container_id));
    // The shell saves redirected file descriptors at 10 and above.
    let open: Vec<u32> = read("open").lines().map(|line| line.parse().unwrap()).collect();
    assert!(open.iter().all(|number| !(3..10).contains(number)), "{open:?}");
    if has("memory limits") {
        let groups = read("groups");
        let mut ours = groups.lines().filter(|line| line.contains("/tepui/")).peekable();
        assert!(ours.peek().is_some() && ours.all(|line| line.ends_with(&one.container_id)), "{groups}");
    }
    busy.nothing_is_left().await;
}

#[tokio::test]
async fn an_oom_in_a_reused_container_is_not_attributed_to_the_next_command() {
    if !has("memory limits") {
        return;
    }
    let mut busy = Busy::start().await;
    let greedy = busy.in_spare("head -c 300000000 /dev/zero | tail").await;
    let failed = busy.master.update(&greedy.name, State::TaskFailed).await;
    assert_eq!(failed.reason(), Reason::ContainerLimitationMemory, "{failed:?}");
    let calm = busy.in_spare("true").await;
    busy.master.update(&calm.name, State::TaskFinished).await;
    assert_ne!(calm.supervisor, greedy.supervisor);
    busy.nothing_is_left().await;
}

#[tokio::test]
async fn no_process_in_a_reused_container_survives_an_exit_or_a_kill() {
    let mut busy = Busy::start().await;
    for is_killed in [false, true] {
        let rest = if is_killed { "trap '' TERM; sleep 1000" } else { "true" };
        let one = busy.in_spare(&format!("setsid sleep 1000 & echo $! >apart; {rest}")).await;
        let apart = lines(&busy.rig.sandbox(&one.name).join("apart")).await.trim().parse().unwrap();
        if is_killed {
            busy.master.kill(&one.name, 50).await;
        }
        busy.master.update(&one.name, if is_killed { State::TaskKilled } else { State::TaskFinished }).await;
        assert!(!runs(apart));
    }
    busy.nothing_is_left().await;
}

#[tokio::test]
async fn the_exit_code_in_a_reused_container_survives_an_agent_restart() {
    let mut busy = Busy::start().await;
    let one = busy.in_spare("until [ -e end ]; do sleep 0.01; done; exit 42").await;
    busy.rig.stop_agent().await;
    fs::write(busy.rig.sandbox(&one.name).join("end"), "").unwrap();
    wait_for("its exit", || (!runs(one.supervisor)).then_some(())).await;
    busy.rig.start_agent(|_| {}).await;
    let failed = busy.master.update(&one.name, State::TaskFailed).await;
    assert_eq!(failed.message(), "command exited with status 42");
    busy.nothing_is_left().await;
}

#[tokio::test]
async fn a_command_runs_once_if_the_idle_shim_it_was_sent_to_dies() {
    let mut busy = Busy::start().await;
    let deadline = Instant::now() + PATIENCE;
    let mut was_told = false;
    while !was_told {
        assert!(Instant::now() < deadline, "no container was ever reused");
        busy.warm_up().await;
        let waiting = busy.rig.processes();
        let send = |signal| {
            for pid in &waiting {
                let _gone = kill(Pid::from_raw(*pid), signal);
            }
        };
        send(Signal::SIGSTOP);
        let name = busy.launch("echo once").await;
        let has_word = |folder: fs::DirEntry| {
            let mut options = fs::File::options();
            let pipe =
                options.read(true).custom_flags(nix::libc::O_NONBLOCK).open(folder.path().join("next"));
            pipe.is_ok_and(|pipe| rustix::io::ioctl_fionread(pipe).unwrap() > 0)
        };
        let (folders, out) =
            (busy.rig.work_dir().join("meta/containers"), busy.rig.sandbox(&name).join("stdout"));
        let look = || match fs::read_dir(&folders).unwrap().flatten().any(has_word) {
            true => Some(true),
            false => out.exists().then_some(false),
        };
        was_told = wait_for("a message in the FIFO or a launch", look).await;
        send(Signal::SIGKILL);
        busy.master.update(&name, State::TaskFinished).await;
        assert_eq!(fs::read_to_string(&out).unwrap(), "once\n");
    }
    busy.nothing_is_left().await;
}

#[tokio::test]
async fn cpu_time_of_earlier_commands_is_not_attributed_to_the_next() {
    let mut busy = Busy::start().await;
    // Burn two clock ticks of 10 ms, however fast this machine is.
    busy.short =
        "until read -r s </proc/$$/stat; set -- $s; [ $((${14} + ${15})) -ge 2 ]; do :; done; exit 3";
    let deadline = Instant::now() + PATIENCE;
    let (one, all) = loop {
        let one = busy.in_spare("echo up; exec sleep 1000").await;
        lines(&busy.rig.sandbox(&one.name).join("stdout")).await;
        let stat = fs::read_to_string(format!("/proc/{}/stat", one.supervisor)).unwrap();
        let of_children: f64 =
            stat.split(' ').skip(15).take(2).map(|ticks| ticks.parse::<f64>().unwrap()).sum();
        if of_children >= 2.0 {
            break (one, of_children / 100.0);
        }
        busy.master.kill(&one.name, 0).await;
        busy.master.update(&one.name, State::TaskKilled).await;
        assert!(Instant::now() < deadline, "no CPU time was counted");
    };
    let shown = busy.rig.get_json("/monitor/statistics").await;
    let shown = shown.as_array().unwrap().iter().find(|shown| shown["source"] == one.name.as_str()).unwrap();
    let time = |name: &str| shown["statistics"][name].as_f64().unwrap();
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", one.supervisor)).unwrap();
    let ticks = |pid: &str, count| -> f64 {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        stat.split(' ').skip(13).take(count).map(|ticks| ticks.parse::<f64>().unwrap()).sum()
    };
    let rest = (ticks(children.trim(), 4) + ticks(&one.supervisor.to_string(), 2)) / 100.0;
    let used = time("cpus_user_time_secs") + time("cpus_system_time_secs");
    assert!(used < rest + all / 2.0, "reported {used} s; earlier commands used {all} s, the rest {rest} s");
}
