package tepui.client;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.OptionalLong;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * A supervised driver that checks the client against a real cluster. It asks the test for each fault by creating a
 * file, and exits with 1 if a check fails.
 */
public final class Probe implements Scheduler.Listener {
    private static final int RESTART_EXIT_CODE = 42;
    private static final List<String> SLEEP = List.of("sleep", "3600");

    private final List<String> events = new ArrayList<>();
    private final BlockingQueue<Offer> offers = new LinkedBlockingQueue<>();
    private final Scheduler scheduler;

    private Probe(Masters masters, Framework framework) {
        scheduler = new Scheduler(masters, framework.roles(List.of("etl")), this);
        scheduler.start();
    }

    public static void main(String[] args) throws Exception {
        Masters masters = Masters.fromEnv();
        Registers registers = Registers.fromEnv(masters);
        if (DriverEnvironment.fromEnv().isEmpty()) {
            // This is a task, which has only the read token.
            Check.fails("RejectedException", () -> Registers.reader(masters, "other").get("code"));
            System.out.print("a long line, then the end");
            System.exit(Integer.parseInt(registers.await("code", 0, Duration.ofHours(1)).text()));
        }
        DriverEnvironment driver = DriverEnvironment.fromEnv().orElseThrow();
        LeaseKeeper.start(driver);
        Probe probe = new Probe(masters, new Framework("probe").supervised(driver));
        if (driver.generation() == 1) {
            probe.checkFailover(driver, masters, registers, Path.of(args[0]));
            checkRegisters(registers);
            System.exit(RESTART_EXIT_CODE);
        }
        probe.checkAdoption();
        Check.equal(1L, registers.get("code").generation());
        Check.fails("FencedException", () -> new Registers(masters, driver.name(), 1, Check.TIMEOUT).remove("code"));
        checkUnsupervised(driver.masters());
    }

    private void checkFailover(DriverEnvironment driver, Masters masters, Registers registers, Path requests)
            throws Exception {
        Offer offer = Check.take(offers);
        List<String> java = List.of(System.getProperty("java.home") + "/bin/java",
                "-cp", System.getProperty("java.class.path"), Probe.class.getName());
        scheduler.setWebUiUrl("http://probe.invalid:4040");
        scheduler.launch(offer, List.of(
                task(offer, "keeper").label("a", "b").killGrace(Duration.ofSeconds(1)),
                task(offer, "kill"), task(offer, "pause"), task(offer, "in/valid"),
                task(offer, "reader").command(java).env(driver.taskEnvironment())), 0);
        await("in/valid TASK_ERROR");
        for (String id : List.of("keeper", "kill", "pause", "reader")) {
            await(id + " TASK_RUNNING");
        }
        for (String fault : List.of("kill", "pause")) {
            Offer stale = Check.take(offers);
            Optional<String> leader = masters.leader();
            Path request = Files.createFile(requests.resolve(fault));
            while (Files.exists(request)) {
                Threads.sleep(10);
            }
            // A paused leader receives these calls and never responds.
            scheduler.launch(stale, List.of(task(stale, "lost-" + fault)), 0);
            scheduler.kill(fault);
            await("lost-" + fault + " TASK_DROPPED");
            await(fault + " TASK_KILLED 143");
            Check.that(!leader.equals(masters.leader()), "the leader has not changed");
        }
        registers.put("code", bytes("7"));
        await("reader TASK_FAILED 7");
        Check.equal("the end", scheduler.readTail(offer.agentId(), "reader", "stdout", 7));

        Json window = Json.object("machine_ids", List.of(Json.object("hostname", offer.hostname(), "ip", "127.0.0.1")),
                "unavailability", Json.object("start", Json.object("nanoseconds", 4_102_444_800_000_000_000L)));
        Json schedule = Json.object("windows", List.of(window));
        Check.fails("RejectedException", () -> masters.call("/maintenance/schedule", schedule, Check.TIMEOUT));
        try (Masters operator = new Masters(masters.leader().orElseThrow(), "alice", "secret")) {
            operator.call("/maintenance/schedule", schedule, Check.TIMEOUT);
            await("maintenance of " + offer.agentId() + " from 2100-01-01T00:00:00Z");
            while (!operator.call("/api/v1", Json.call("GET_MAINTENANCE_STATUS"), Check.TIMEOUT).toString()
                    .contains("ACCEPT")) {
                Threads.sleep(10);
            }
        }
    }

    private static void checkRegisters(Registers registers) throws IOException {
        Register absent = registers.get("a.1");
        Check.equal(false, absent.exists());
        long first = registers.cas("a.1", absent.version(), new byte[0]).orElseThrow();
        Check.equal(true, registers.get("a.1").exists());
        Check.equal(OptionalLong.empty(), registers.cas("a.1", absent.version(), bytes("x")));
        Check.equal(first, registers.await("a.1", first, Duration.ofMillis(20)).version());

        long second = registers.put("a.2", new byte[64 << 10]);
        Check.equal(new byte[64 << 10], registers.get("a.2").value());
        Check.fails("RejectedException", () -> registers.put("a.2", new byte[65 << 10]));
        Check.equal(Map.of("a.1", first, "a.2", second), registers.list("a."));

        Check.equal(false, registers.delete("a.1", first + 1));
        Check.equal(true, registers.delete("a.1", first));
        Check.equal(false, registers.await("a.1", first, Check.TIMEOUT).exists());
        registers.remove("a.2");
        Check.equal(Map.of(), registers.list("a."));
        Check.that(registers.put("a.1", bytes("again")) > first, "the version has restarted");
    }

    private synchronized void checkAdoption() throws IOException {
        await("reconciled");
        Check.equal(List.of("keeper TASK_RUNNING"), events.subList(0, events.indexOf("reconciled")));
        scheduler.kill("keeper", Duration.ofSeconds(30));
        await("keeper TASK_KILLED 143");
        Check.equal(true, scheduler.awaitTasksGone(Check.TIMEOUT));
        scheduler.close();
    }

    private static void checkUnsupervised(String addresses) throws Exception {
        try (Masters masters = new Masters(addresses, "alice", "wrong", Map.of())) {
            Probe probe = new Probe(masters, new Framework("rejected"));
            Check.fails("set a valid principal and secret", () -> probe.scheduler.awaitSubscribed(Check.TIMEOUT));
        }
        try (Masters masters = new Masters(addresses, "alice", "secret", Map.of())) {
            Probe probe = new Probe(masters, new Framework("client"));
            String id = probe.scheduler.awaitSubscribed(Check.TIMEOUT);
            Offer offer = Check.take(probe.offers);
            probe.scheduler.launch(offer, List.of(task(offer, "client")), 60);
            probe.await("client TASK_RUNNING");
            probe.scheduler.teardown(Check.TIMEOUT);
            Json frameworks = masters.call("/api/v1?consistent=true", Json.call("GET_FRAMEWORKS"), Check.TIMEOUT);
            Json completed = frameworks.get("get_frameworks", "completed_frameworks").list().get(0);
            Check.equal(Json.id(id), completed.get("framework_info", "id"));
            Check.equal("alice", completed.get("framework_info", "principal").string());
        }
    }

    /** The first task of an offer spans reserved and unreserved resources. */
    private static Task task(Offer offer, String id) {
        return new Task(id, id, offer.take(Map.of("cpus", 0.5, "mem", 256.0), 2).orElseThrow()).command(SLEEP);
    }

    private static byte[] bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }

    private synchronized void await(String event) throws IOException {
        boolean seen = Threads.await(this, Threads.deadlineMs(Check.TIMEOUT), () -> events.contains(event));
        Check.that(seen, "no " + event + " in " + events);
    }

    private synchronized void record(String event) {
        Log.info(event);
        events.add(event);
        notifyAll();
    }

    @Override
    public void disconnected() {
        offers.clear();
    }

    @Override
    public void reconciled() {
        record("reconciled");
    }

    @Override
    public void offers(List<Offer> received) {
        for (Offer offer : received) {
            // Resources of a task that has just ended can arrive on their own.
            if (offer.available("cpus") < 1) {
                scheduler.decline(offer, 1);
            } else {
                offers.add(offer);
            }
        }
    }

    @Override
    public void update(TaskStatus status) {
        OptionalInt code = status.exitCode();
        record(status.taskId() + " " + status.state() + (code.isPresent() ? " " + code.getAsInt() : ""));
    }

    @Override
    public void inverseOffers(List<InverseOffer> received) {
        for (InverseOffer offer : received) {
            scheduler.acceptInverseOffer(offer);
            record("maintenance of " + offer.agentId() + " from " + offer.unavailableFrom().orElseThrow());
        }
    }

    @Override
    public void error(String message) {
        record("error: " + message);
    }
}
