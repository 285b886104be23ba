// Let the demo page outlast a dropped connection. `connection.py` is the server's side.
//
// Gradio reloads the page after a failed request, which would discard the work. Its requests are therefore
// repeated here until they are answered. The page also tells the server whether it is still open.
() => {
    const RETRY_DELAY = 1000; // milliseconds
    const REPORT_INTERVAL = 60_000; // milliseconds
    const GONE = 410;
    const PROXY_ERRORS = [502, 503, 504];
    const OFFLINE_TEXT =
        "The server cannot be reached. Keep this page open, and it continues where you left off.";
    const GONE_TEXT =
        "The work of this page is gone, because the server was restarted or was out of reach for too long. " +
        "Reload the page to start again.";
    const DISCARDED_TEXT =
        "The browser has reloaded this tab to save memory. Work that was not downloaded is gone.";

    const send = window.fetch.bind(window);
    const query = new URLSearchParams(); // It identifies this page.
    const lastRequests = new Map(); // by their handler; all edits count as one handler.
    const notice = document.createElement("div");
    const connection = (window.connection = { nPending: 0, nPendingMarks: 0, isGone: false, report });
    let nRequests = 0;

    function showNotice(text) {
        Object.assign(notice, { textContent: text, hidden: !text });
    }

    // Return the complete answer to a request, or null if there is none.
    async function attempt(address, options) {
        if (connection.isGone) return null;
        const url = new URL(address, location.href);
        query.forEach((value, name) => url.searchParams.set(name, value));
        const response = await send(url, options).catch(() => null);
        const body = await response?.arrayBuffer().catch(() => null);
        connection.isGone ||= response?.status === GONE;
        if (connection.isGone || !body || PROXY_ERRORS.includes(response.status)) {
            showNotice(connection.isGone ? GONE_TEXT : OFFLINE_TEXT);
            return null;
        }
        if (notice.textContent === OFFLINE_TEXT) showNotice("");
        query.set("is_known", "1");
        return new Response(body, response);
    }

    async function sendUntilAnswered(address, options) {
        const url = new URL(address, location.href);
        url.searchParams.set("number", ++nRequests);
        while (true) {
            const response = await attempt(url, options);
            if (response) return response;
            await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY));
        }
    }

    // Tell the server that the page is open, and return true if it has answered.
    async function report() {
        return query.has("session") && (await attempt("page/open", { method: "POST" })) !== null;
    }

    // The connection may drop between an answer and the visualization or the video that it names.
    async function loadAgain({ target }) {
        const isVideoCutOff = target.error?.code === MediaError.MEDIA_ERR_NETWORK;
        if (!isVideoCutOff && !target.matches?.(".result img")) return;
        const { src } = target;
        await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY));
        await sendUntilAnswered("page/open", { method: "POST" });
        if (target.src === src) target.src = src;
    }

    window.fetch = async (address, options) => {
        if (!String(address).includes("/gradio_api/run/")) return send(address, options);
        const { session_hash, fn_index, data } = JSON.parse(options.body);
        query.set("session", session_hash);
        // A request waits for the previous one, so that an old answer never replaces a newer one.
        const handler = data[0]?.order ? "edits" : fn_index;
        const previous = lastRequests.get(handler) ?? Promise.resolve();
        const request = previous.then(() => sendUntilAnswered(address, options));
        lastRequests.set(handler, request);
        const nMarks = data[0]?.x === undefined ? 0 : 1;
        connection.nPending += 1;
        connection.nPendingMarks += nMarks;
        return request.finally(() => {
            connection.nPending -= 1;
            connection.nPendingMarks -= nMarks;
        });
    };

    document.body.append(Object.assign(notice, { id: "notice", role: "alert", hidden: true }));
    if (document.wasDiscarded) showNotice(DISCARDED_TEXT);
    notice.addEventListener("click", () => showNotice(connection.isGone ? GONE_TEXT : ""));
    setInterval(report, REPORT_INTERVAL);
    document.addEventListener("error", loadAgain, { capture: true });
    window.addEventListener("pagehide", ({ persisted }) => {
        // The Back button can restore a persisted page.
        if (!persisted) navigator.sendBeacon(`page/closed?${query}`);
    });
}
