import java.io.*;
import java.lang.reflect.InvocationTargetException;
import java.nio.file.*;
import java.util.*;
import java.util.regex.*;
import org.apache.kafka.common.utils.internals.Exit;

/** Kafka's command-line tools, in one JVM. */
class Tools extends Scenario {
    static final String TOPICS = "TopicCommand", CONFIGS = "ConfigCommand";
    static final String GROUPS = "consumer.group.ConsumerGroupCommand";
    static final String REASSIGN = "reassign.ReassignPartitionsCommand";
    static final int RECORDS = 200;
    static int barriers;

    static class Exited extends Error {}

    public static void main(String[] arguments) throws Exception {
        start(arguments);
        interceptExit();
        tool("create", TOPICS, "--create --topic @t --partitions 1 --config retention.ms=86400000");
        tool("create existing", TOPICS, "--create --topic @t");
        tool("create if absent", TOPICS, "--create --topic @t --if-not-exists");
        tool("create too many replicas", TOPICS, "--create --topic @u --replication-factor 3");
        String sent = run("VerifiableProducer", "--topic @t --repeating-keys 5 --max-messages " + RECORDS);
        report("verifiable producer", offsets(sent, "producer_send_success"));
        for (String protocol : List.of("classic", "consumer")) {
            String options = "--topic @t --verbose --group-id @%s --group-protocol %1$s --max-messages " + RECORDS;
            String read = run("VerifiableConsumer", options.formatted(protocol));
            report("verifiable " + protocol, offsets(read, "record_data"));
            tool(protocol + " offsets", GROUPS, "--describe --group @" + protocol);
            tool(protocol + " state", GROUPS, "--describe --state --group @" + protocol);
        }
        report("list groups", run(GROUPS, "--list").lines().filter(name -> name.startsWith(prefix)).sorted().toList());
        tool("reset", GROUPS, "--reset-offsets --group @classic --topic @t --shift-by -50 --execute");
        tool("lag", GROUPS, "--describe --group @classic");
        tool("delete offsets", GROUPS, "--delete-offsets --group @classic --topic @t");
        tool("delete group", GROUPS, "--delete --group @consumer");
        tool("describe unknown group", GROUPS, "--describe --group @unknown");
        tool("add partitions", TOPICS, "--alter --topic @t --partitions 2");
        tool("describe", TOPICS, "--describe --topic @t");
        tool("end offsets", "GetOffsetShell", "--topic @t");
        tool("set config", CONFIGS, "--alter --topic @t --add-config cleanup.policy=[compact,delete]");
        tool("delete config", CONFIGS, "--alter --topic @t --delete-config retention.ms");
        tool("invalid config", CONFIGS, "--alter --topic @t --add-config retention.ms=x");
        tool("describe configs", CONFIGS, "--describe --topic @t");
        tool("describe broker", CONFIGS, "--describe --broker 1");
        tool("describe group configs", CONFIGS, "--describe --group @classic");
        tool("describe quotas", CONFIGS, "--describe --client @c");
        quotasAndUsers();
        tool("elect leader", "LeaderElectionCommand", "--election-type preferred --topic @t --partition 0");
        reassign();
        describeCluster();
        transactions();
        tool("delete", TOPICS, "--delete --topic @t");
        tool("list deleted", TOPICS, "--list --topic @t");
        System.exit(0);
    }

    static void interceptExit() {
        Exit.setExitProcedure((status, message) -> {
            System.out.println("exit " + status);
            System.setOut(System.err); // some tools catch the error and exit again
            throw new Exited();
        });
        Exit.setShutdownHookAdder((name, hook) -> {});
    }

    static void quotasAndUsers() throws Exception {
        for (String entity : List.of("--user @u", "--user-defaults", "--client @c", "--user @u --client-defaults")) {
            String name = entity.replaceAll("--| @.", "");
            tool("set quota of " + name, CONFIGS, "--alter --add-config producer_byte_rate=1000000000 " + entity);
            tool("describe quota of " + name, CONFIGS, "--describe " + entity);
            tool("delete quota of " + name, CONFIGS, "--alter --delete-config producer_byte_rate " + entity);
        }
        tool("fractional quota", CONFIGS, "--alter --user @u --add-config consumer_byte_rate=2048.5");
        String sha256 = "SCRAM-SHA-256=[password=secret]", sha512 = "SCRAM-SHA-512=[iterations=8192,password=secret]";
        tool("set both passwords", CONFIGS, "--alter --user @u --add-config " + sha256 + "," + sha512);
        tool("set SHA-512 password", CONFIGS, "--alter --user @u --add-config " + sha512);
        tool("set SHA-256 password", CONFIGS, "--alter --user @u --add-config " + sha256);
        tool("delete SHA-256 password", CONFIGS, "--alter --user @u --delete-config SCRAM-SHA-256");
        tool("delete it again", CONFIGS, "--alter --user @u --delete-config SCRAM-SHA-256");
        tool("describe user", CONFIGS, "--describe --user @u");
    }

    /** With one broker no replica moves, but the tool sends all its requests. */
    static void reassign() throws Exception {
        Path plan = Files.createTempFile("plan", ".json");
        plan.toFile().deleteOnExit();
        String json = "{'version':1,'partitions':[{'topic':'@t','partition':0,'replicas':[1]}]}";
        Files.writeString(plan, json.replace('\'', '"').replace("@", prefix));
        String file = " --reassignment-json-file " + plan, started = run(REASSIGN, "--execute --throttle 50000" + file);
        report("throttled move", started.lines().filter(line -> !line.startsWith("{") && !line.isBlank()).toList());
        throttles("throttles set");
        tool("list reassignments", REASSIGN, "--list");
        tool("verify move", REASSIGN, "--verify" + file);
        throttles("throttles cleared");
        Files.writeString(plan, started.lines().filter(line -> line.startsWith("{")).findFirst().orElseThrow());
        var rollback = run(REASSIGN, "--execute" + file).lines().filter(line -> line.matches("(Success|exit).*"));
        report("roll back", rollback.map(line -> line.replaceAll("directory to \\S+", "directory")).toList());
        tool("verify rollback", REASSIGN, "--verify" + file);
    }

    static void throttles(String step) throws Exception {
        topic("barrier" + barriers++, 1);
        String output = run(CONFIGS, "--describe --broker 1") + run(CONFIGS, "--describe --topic @t");
        report(step, matches(" \\S+throttled\\S+ ", output).stream().map(String::strip).sorted().toList());
    }

    /** Offsets, times and ids differ between runs, so only the other fields are reported. */
    static void describeCluster() throws Exception {
        String status = run("MetadataQuorumCommand", "describe --status").replaceAll(" +", " ");
        report("quorum status", matches("(?m)^(LeaderId|MaxFollowerLag\\w*|CurrentObservers): .*|\"id\": \\d+|^exit.*", status));
        String replication = run("MetadataQuorumCommand", "describe --replication").replaceAll("\\s+", " ");
        report("quorum replication", replication.replaceAll(" \\S{22} [1-9]\\d* (\\d+) \\d{13} \\d{13}", " lag $1").strip());
        String features = run("FeatureCommand", "describe");
        report("features", matches("(?<=Feature: )\\S+", features));
        report("group version", matches("(?m)group.version.*FinalizedVersionLevel: 1\\b", features).size());
        try (var producer = producer()) {
            producer.send(new org.apache.kafka.clients.producer.ProducerRecord<>(prefix + "t", 0, "k", "v")).get();
        }
        String producers = run("TransactionsCommand", "describe-producers --topic @t --partition 0");
        report("producers", producers.replaceAll("(?m)^\\d+|\\d{13}", "N").replaceAll("\\s+", " ").strip());
    }

    static void transactions() throws Exception {
        String topic = topic("x", 1), id = " --transactional-id @x";
        try (var producer = producer("transactional.id", topic)) {
            producer.initTransactions();
            producer.beginTransaction();
            producer.send(new org.apache.kafka.clients.producer.ProducerRecord<>(topic, "v")).get();
            transactionTool("list transactions", "list --transactional-id-pattern @x");
            transactionTool("list old transactions", "list --transactional-id-pattern @x --duration-filter 3600000");
            transactionTool("describe transaction", "describe" + id);
            transactionTool("transactional producers", "describe-producers --topic @x --partition 0");
            transactionTool("find hanging", "find-hanging --topic @x --max-transaction-timeout 0");
            transactionTool("force terminate", "forceTerminateTransaction --transactionalId @x");
            attempt("commit after termination", () -> {
                producer.commitTransaction();
                return "ok";
            });
        }
        try (var producer = producer("transactional.id", topic); var consumer = consumer("isolation.level", "read_committed")) {
            producer.initTransactions();
            producer.beginTransaction();
            long offset = producer.send(new org.apache.kafka.clients.producer.ProducerRecord<>(topic, "v")).get().offset();
            transactionTool("abort transaction", "abort --topic @x --partition 0 --start-offset " + offset);
            var partition = new org.apache.kafka.common.TopicPartition(topic, 0);
            consumer.assign(List.of(partition));
            int records = 0;
            while (consumer.position(partition) < offset + 2) records += consumer.poll(POLL).count();
            report("read after the abort", records);
        }
    }

    /** Reports the output without producer ids, times and durations, which differ between runs. */
    static void transactionTool(String step, String options) throws Exception {
        String output = run("TransactionsCommand", options).replaceAll("\\s+", " ").strip();
        String masked = output.replaceAll("\\d{13}( \\d+(?= \\S+-0))?", "TIME");
        report(step, masked.replaceAll("(?<=x 1 )\\d+(?= Ongoing exit)|(?<=Offset )\\d+|(?<=x )\\d+(?= \\d+ Ongoing 6)", "ID"));
    }

    static List<String> matches(String pattern, String text) {
        return Pattern.compile(pattern).matcher(text).results().map(MatchResult::group).toList();
    }

    /** Returns a tool's output. "@" in the options stands for the prefix. */
    static String run(String tool, String options) throws Exception {
        var main = Class.forName("org.apache.kafka.tools." + tool).getMethod("main", String[].class);
        var output = new ByteArrayOutputStream();
        System.setOut(new PrintStream(output, true));
        try {
            main.invoke(null, (Object) ("--bootstrap-server " + address + " " + options.replace("@", prefix)).split(" "));
            // The producer returns before its records are acknowledged.
            while (tool.equals("VerifiableProducer") && output.toString().split("producer_send_").length <= RECORDS) {
                Thread.sleep(10);
            }
        } catch (InvocationTargetException error) {
            if (!(error.getCause() instanceof Exited)) throw error;
        } finally {
            System.setOut(System.err);
        }
        return output.toString();
    }

    /** Reports the output without topic ids, log lines and the broker's error messages. */
    static void tool(String step, String tool, String options) throws Exception {
        String output = run(tool, options)
            .replaceAll("TopicId: \\S+", "")
            .replaceAll("min.insync.replicas=\\d+,|,file.delete.delay.ms=\\d+", "") // set by the benchmark
            .replaceAll("(?m)^(\\d{4}-|\\tat |Caused by|java\\.|org\\.).*", "")
            .replaceAll("(topic command ?:|Exception:).*", "$1");
        report(step, output.strip().replaceAll("\\s*\\n\\s*", " | ").replaceAll("\\s+", " "));
        if (!tool.equals(GROUPS) && options.matches("--(create|alter|delete) .*")) topic("barrier" + barriers++, 1);
    }

    /** Summarizes the keys, values and offsets in the events of a verifiable client. */
    static String offsets(String output, String event) {
        var fields = Pattern.compile("\"(key|value|offset)\":\"?\\d+");
        var records = output.lines().filter(line -> line.contains(event))
            .map(line -> fields.matcher(line).results().map(MatchResult::group).sorted().toList()).toList();
        return records.size() + " records, hash " + records.hashCode() + ", last " + records.get(records.size() - 1);
    }
}
