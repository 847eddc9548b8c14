package tepui.client;

import java.io.IOException;

/** A call may have been applied, or may still be. Keep any data that it refers to. */
public class UnknownOutcomeException extends IOException {
    private static final long serialVersionUID = 1;

    public UnknownOutcomeException(String message) {
        super(message);
    }

    public UnknownOutcomeException(String message, Throwable cause) {
        super(message, cause);
    }
}
