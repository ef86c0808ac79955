import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManagerFactory;

/** Sends each chunk of standard input through a TLS session, and prints the echo: Client HOST PORT CA-FILE */
public class Client {
    public static void main(String[] args) throws Exception {
        var authorities = KeyStore.getInstance(KeyStore.getDefaultType());
        authorities.load(null);
        var authority = CertificateFactory.getInstance("X.509").generateCertificate(new FileInputStream(args[2]));
        authorities.setCertificateEntry("lab", authority);
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(authorities);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        var session = (SSLSocket) context.getSocketFactory().createSocket(args[0], Integer.parseInt(args[1]));
        session.startHandshake();
        var chunk = new byte[4096];
        for (int length; (length = System.in.read(chunk)) > 0; ) {
            session.getOutputStream().write(chunk, 0, length);
            System.out.write(session.getInputStream().readNBytes(length));
            System.out.flush();
        }
    }
}
