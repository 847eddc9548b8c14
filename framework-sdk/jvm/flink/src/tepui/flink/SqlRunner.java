package tepui.flink;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ExecutionException;
import org.apache.flink.api.common.RuntimeExecutionMode;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.ExecutionOptions;
import org.apache.flink.table.api.ResultKind;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.api.TableResult;
import org.apache.flink.table.api.internal.TableEnvironmentInternal;
import org.apache.flink.table.operations.ModifyOperation;
import org.apache.flink.table.operations.Operation;
import org.apache.flink.table.operations.QueryOperation;
import org.apache.flink.table.operations.UseOperation;
import org.apache.flink.table.operations.ddl.CreateOperation;
import org.apache.flink.util.FlinkException;
import tepui.client.Json;

/**
 * The program of a SQL job: executes the statements into which {@code tepui flink submit} has split the script.
 *
 * <p>In batch mode, each INSERT or statement set is a job, and they run in order. In streaming mode they form one job,
 * because a highly available application can have only one.
 */
public final class SqlRunner {
    private final TableEnvironmentInternal tables;
    private final boolean isBatch;
    private final List<ModifyOperation> pending = new ArrayList<>();

    private SqlRunner(List<Json> statements) {
        // The mode cannot be changed once the environment exists.
        Configuration initial = new Configuration();
        for (Json statement : statements) {
            if (statement.get("key").string("").equals(ExecutionOptions.RUNTIME_MODE.key())
                    && statement.get("value").exists()) {
                initial.setString(ExecutionOptions.RUNTIME_MODE.key(), statement.get("value").string());
            }
        }
        tables = (TableEnvironmentInternal) TableEnvironment.create(initial);
        isBatch = tables.getConfig().get(ExecutionOptions.RUNTIME_MODE) == RuntimeExecutionMode.BATCH;
    }

    public static void main(String[] args) throws Exception {
        Json plan = LaunchPlan.read();
        List<Json> statements = plan.get("statements").list();
        SqlRunner runner = new SqlRunner(statements);
        for (Json statement : statements) {
            try {
                runner.execute(statement);
            } catch (RuntimeException | ExecutionException e) {
                throw new FlinkException("the statement in line " + statement.get("line") + " failed", e);
            }
        }
        runner.submitPending();
    }

    private void execute(Json statement) throws ExecutionException, InterruptedException {
        if (statement.get("key").exists()) {
            requireNoPendingInsert();
            Configuration settings = tables.getConfig().getConfiguration();
            if (statement.get("value").exists()) {
                settings.setString(statement.get("key").string(), statement.get("value").string());
            } else {
                settings.removeKey(statement.get("key").string());
            }
            return;
        }
        // With this padding, the line numbers in Flink's errors are those of the file.
        String sql = "\n".repeat((int) statement.get("line").integer() - 1) + statement.get("sql").string();
        for (Operation operation : tables.getParser().parse(sql)) {
            if (operation instanceof ModifyOperation) {
                pending.add((ModifyOperation) operation);
            } else if (operation instanceof QueryOperation) {
                throw new IllegalArgumentException("a query's result has nowhere to go; use INSERT INTO");
            } else {
                if (!(operation instanceof CreateOperation || operation instanceof UseOperation)) {
                    requireNoPendingInsert();
                }
                TableResult result = tables.executeInternal(operation);
                if (result.getResultKind() == ResultKind.SUCCESS_WITH_CONTENT) {
                    result.print();
                }
            }
        }
        if (isBatch && !statement.get("continues_set").bool(false)) {
            submitPending();
        }
    }

    private void requireNoPendingInsert() {
        if (!pending.isEmpty()) {
            throw new IllegalArgumentException("the INSERTs of a streaming script start together at its end, so this "
                    + "statement would affect the earlier ones; move it before the first INSERT");
        }
    }

    private void submitPending() throws ExecutionException, InterruptedException {
        if (!pending.isEmpty()) {
            TableResult result = tables.executeInternal(List.copyOf(pending));
            pending.clear();
            if (isBatch) {
                result.await();
            }
        }
    }
}
