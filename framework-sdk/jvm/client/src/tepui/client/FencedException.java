package tepui.client;

import java.io.IOException;

/** This generation of the driver has been replaced and must exit. The call had no effect. */
public class FencedException extends IOException {
    private static final long serialVersionUID = 1;

    public FencedException(String message) {
        super(message);
    }
}
