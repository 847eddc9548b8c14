import java.io.IOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.hadoop.security.UserGroupInformation;
import org.apache.spark.SparkEnv;
import org.apache.spark.api.java.JavaSparkContext;
import org.apache.spark.deploy.SparkHadoopUtil;

/** What a JVM of facts_job.py sees. */
public final class JvmFacts {
    private JvmFacts() {}

    public static Map<String, Object> read() throws IOException {
        Map<String, Object> facts = new HashMap<>();
        // Unlike the configuration that a job broadcasts, this one is read here.
        facts.put("site", SparkHadoopUtil.get().newConfiguration(SparkEnv.get().conf()).get("example.site"));
        facts.put("hadoop_user", UserGroupInformation.getCurrentUser().getUserName());
        facts.put("has_resource", ClassLoader.getSystemResource("Zürich.txt") != null);
        // The JVM reads its options' files before any of Spark's code runs.
        facts.put("early", System.getProperty("early"));
        return facts;
    }

    public static Map<String, Object> readOnExecutor(JavaSparkContext context) {
        return context.parallelize(List.of(0), 1).map(item -> read()).first();
    }
}
